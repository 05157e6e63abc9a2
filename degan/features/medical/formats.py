"""The medical image formats, as `degan.data.folder.image_format.ImageFormat` objects."""

from degan.features.medical import dicom, nifti

FORMATS = nifti.FORMAT, dicom.FORMAT
