"""Medical image formats: DICOM and NIfTI."""
