# A degan experiment; use the same file on every host. `degan --docs settings` explains every setting.
# A line "#key: value" shows the value that the run will use. To change it, remove the "#".
name: drawings
#seed: 1                          # the random seed
peers: 2                          # a number for degan local; for hosts, [redis://host0:6379, ...]
#device: auto                     # auto, cpu, cuda, cuda:1 or mps; auto uses a CUDA GPU if there is one
recipe: drawings                  # the tuned settings that fill in what this file leaves out: drawings or photos
recipe_version: 4                 # `degan --docs recipes` has this version's settings
recipe_exchange: shared_gradient_parts  # what several workers send; `degan --docs recipes` has the choices
recipe_minutes: 9.47              # the clock ends the run, unless you give run.steps, run.minutes or run.epochs
recipe_steps: 20564               # the length where the clock cannot end the run
data:
  name: folder
  root: images                    # the folder with the data on this host
  split: {kind: iid}              # iid: shards of data that all hosts have; own: each has its own
  batch_size: 10                  # batch size per worker
  #flip: false                    # also train on mirrored images; wrong for text and for many scans
  classes: [cats, dogs]           # the classes of all sites; a site may hold a subset, and other labels are skipped
  channels: 3                     # 1 converts all images to grey, 3 to colour
  #group_by: null                 # the column, the DICOM field or `folder` that identifies the patient
  validation: 0.1                 # the share of the patients on which the best and the personal model are chosen
model:
  name: dcgan
  width: 16                       # feature maps at the largest resolution
  image_size: 32                  # height and width in pixels
conditional: true                 # condition the networks on the class label
#keep_local: []                   # networks, or patterns of tensor names, that never leave their worker
regularisation:
  augment: [translation]          # keeps the discriminator from memorising the images
#optimiser: {algorithm: adam, generator_lr: 0.003, discriminator_lr: 0.003}
mode:
  name: partial_exchange
  #parts: 2                       # number of slices of the model; each step sends one; auto tunes it
  #slack: 1                       # the staleness bound in steps; 0 is synchronous, null is no bound
  #codec: int8                    # the encoding of values on the wire
  #exchange: gradients            # what the workers exchange: gradients or parameters
run:
  evaluate_every: 4570            # steps between two evaluations; 0 is never
  metrics: [dinov2]               # more metrics: dinov2, utility, kid, precision_recall, density_cover
  snapshot_every: 2285            # steps between sample grids
