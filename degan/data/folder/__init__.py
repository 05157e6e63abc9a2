"""A folder of pictures, one sub-folder a class, as a data set: any size, any mode, decoded when asked for.

| file | does |
| --- | --- |
| `tree` | lists the files below the root, and counts what is no picture |
| `masks`, `patterns` | take out the segmentation masks; match `data.masks` and `data.exclude` |
| `layout` | finds the parts and the classes among the folders |
| `label_lists`, `tables` | read the labels, the patients and the split that lie beside the pictures |
| `patients` | says whose each image is |
| `released_rules` | guesses what no setting says; frozen |
| `parts` | maps the labels onto the classes, and gives each sample its part |
| `check` | looks at every picture before the first step, and keeps the facts in the cache |
| `dicom`, `nifti` | read these formats; Pillow reads the others |
| `layout_warnings` | warns of data that is probably not as the user wants it |
| `first_release` | reads label lists as the stored runs of the first release need it |
| `source` | is the data set's function, and decodes the pictures of a batch |

Names are sorted and hashed in their normal form (`degan.data.names`), so two copies of the data are the same data.
"""
