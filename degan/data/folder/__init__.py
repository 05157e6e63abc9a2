"""An image folder with one sub-folder per class, as a dataset. Images may have any size and mode, and load lazily.

| module | job |
| --- | --- |
| `tree` | lists the files below the root, and counts those that are not images |
| `packed`, `shards` | list the members of zip, tar and Parquet files as such a tree |
| `rows`, `webdataset` | the same for samples that carry their own labels |
| `tiny_imagenet` | reads the labels of that dataset's validation images |
| `masks`, `patterns` | remove the segmentation masks; match `data.masks` and `data.exclude` |
| `layout` | finds the splits and the classes among the folders |
| `ambiguities` | names the reading of a layout that has two, and the setting for the other |
| `label_lists`, `tables` | read the labels, patients and split from files next to the images |
| `patients` | determines each image's patient |
| `conventions` | guesses what the settings do not say |
| `parts` | maps the labels to the classes, and lists the samples for `degan.data.train_test` |
| `check` | scans every image before the first step, and caches its metadata |
| `image_format`, `header_rules` | the interface of formats that Pillow does not read; what their headers decide |
| `layout_warnings` | warns of probable mistakes in the data |
| `listing` | applies all of the above, and returns the samples with their splits |
| `recorded` | takes a run's samples from its history, where the listing contradicts it |
| `source` | builds the dataset, and decodes the images of a batch |

Names are sorted and hashed in normalised form (`degan.data.names`), so two copies of the data have the same digest.
"""
