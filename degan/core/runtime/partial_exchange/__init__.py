"""The runtime of `OnAll`: every worker exchanges a part of one vector with all others."""
