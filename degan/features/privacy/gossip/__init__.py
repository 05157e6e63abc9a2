"""The privacy accountant of gossip noise.

It uses the settings alone: no torch, no bus, no run.
`accountant` turns an experiment into an `account`, which has two results:

* `together`: what all other workers learn about one worker if they pool all that they receive. It holds whatever they
  compute from it, so it is the guarantee.
* `pairs`: what one worker alone learns about another. `view` is one step as it sees it, and `exposure` composes the
  steps. It holds only if the others' updates do not depend on what the worker has sent; a worker that reacts may pass
  on more.

For gossip, two datasets are neighbours if they differ in one worker's shard, in any way. Its clipped update then
differs by at most 2 clip in each step.
"""
