"""HTML reports and comparisons of run folders. This package does not import torch."""
