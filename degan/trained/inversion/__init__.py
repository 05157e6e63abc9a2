"""GAN inversion: finds the latents of real images, for `degan project` and `Run.project`.

| file | does |
| --- | --- |
| `options` | the options, and the checks that need no torch |
| `distance` | the loss: pixels, and a pretrained ResNet's features |
| `generator` | the stored generator as a differentiable function |
| `search` | chooses the starts, and optimises the latents |
| `output` | writes the latents, and the image of the pairs |
| `run` | loads the generator, reads the images with `degan.trained.prediction.inputs`, and connects these modules |
"""
