"""Tables as people and programs save them, for `degan.read_table`. Label lists share the lower modules.

| module | job |
| --- | --- |
| `read` | `read_table`: selects the columns, and fills or refuses their empty cells |
| `table` | opens a file of any format as a header and blocks of rows |
| `rows` | tells cases from comments, spacers, repeated headers and totals |
| `delimited` | finds the separator of a text, and splits it into rows |
| `files` | reads compressed text, JSON Lines, workbooks and Parquet |
| `headers` | finds the header row, and the column that a name means |
| `decimal_mark`, `numbers` | find the decimal mark; convert cells to numbers |
| `cells` | the text of one cell, whether it is missing, and a block of rows |

chardet names the encoding, `csv` splits text, openpyxl and pyarrow read their formats, and NumPy parses numbers. The
rest decides what those libraries must be told: the separator, the header, the rows of data and the decimal mark.
"""
