"""A trained model applied to new data: `degan predict` and `Run.predict`.

| file | does |
| --- | --- |
| `inputs` | lists the files, reads them one by one, and keeps what could not be read |
| `samples` | turns a file, an array or an item into samples, by the functions of training |
| `predictor` | loads the model, and runs it batch by batch |
| `output` | writes the predictions as .csv or .npz |
| `run` | joins these, and shows the progress |

A prediction depends on the model and on its own file alone. Memory holds one file and one batch, and the file names.
"""
