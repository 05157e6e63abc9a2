"""The files of a script: workers that share a machine never overwrite each other's, and still find their inputs.

| module | runs in | job |
| --- | --- | --- |
| `layout` | both | where a worker's files are, and who has written a shared path first |
| `mirroring` | both | makes a folder of links to the inputs, also for the runs without peers |
| `publishing` | the launcher | makes the working folders, and moves their files to where the script put them |
| `ownership` | the launcher | gives those files back to their workers for a resume |
| `guard` | the script | covers the paths that lead out of the working folder |
| `view` | the script | decides which path a call uses |
| `patches` | the script | wraps the file functions for a guard |
| `joint` | the script | `degan.save_joint` |
| `summary` | both | the last lines of a run |
"""
