"""Tables as people and programs save them, for `degan.read_table`. Label lists share the lower modules.

| module | job |
| --- | --- |
| `read` | `read_table`: selects the columns, and fills or refuses their empty cells |
| `table` | opens a file of any format as a header and blocks of rows |
| `rows` | tells cases from comments, spacers, repeated headers and totals |
| `delimited` | finds the separator of a text, and splits it into rows |
| `files` | reads compressed text, JSON Lines, workbooks and Parquet |
| `headers` | finds the header row, and the column that a name means |
| `blocks` | holds consecutive rows, and has NumPy parse those of a text |
| `decimal_mark`, `numbers` | find the decimal mark; convert cells to numbers |
| `cells` | the text of one cell, and whether it is missing |

Text files need only NumPy: pandas is not a requirement of degan.
"""
