"""Applies a trained model to new data: `degan predict` and `Run.predict`.

| file | does |
| --- | --- |
| `inputs` | lists the files, reads them one by one, and records what could not be read |
| `samples` | turns a file, an array or an item into samples, with the functions that training uses |
| `predictor` | loads the model, and runs it batch by batch |
| `output` | writes the predictions as .csv or .npz |
| `run` | connects these modules, and shows the progress |

A prediction depends on the model and on its own file alone. Only one file, one batch and the file names are held in
memory.
"""
