"""A MONAI U-Net in 3D: random patches, a sliding window, and DDP where it is started with several ranks."""

import os
from pathlib import Path

import torch

if not hasattr(torch.jit, "interface"):
    # MONAI 1.6 imports only with this decorator of TorchScript, which PyTorch 2.16 has removed.
    torch.jit.interface = lambda cls: cls

from monai import transforms as T
from monai.data import CacheDataset, DataLoader
from monai.inferers import sliding_window_inference
from monai.losses import DiceCELoss
from monai.metrics import compute_dice
from monai.networks.nets import UNet

root = Path("data/site0")
KEYS, PATCH = ("image", "mask"), (24, 24, 24)


def read(part, *more):
    files = sorted((root / part).glob("*_image.npy"))
    cases = [{"image": file, "mask": file.with_name(file.name.replace("_image", "_mask"))} for file in files]
    load = [T.LoadImaged(KEYS), T.EnsureChannelFirstd(KEYS, channel_dim="no_channel"), T.NormalizeIntensityd("image")]
    return CacheDataset(cases, T.Compose([*load, *more]), progress=False)


def dice_of(cases):
    """One value for each scan."""
    with torch.no_grad():
        masks = [sliding_window_inference(case["image"][None], PATCH, 8, net.eval()) > 0 for case in cases]
    return torch.cat([compute_dice(mask, case["mask"][None]) for mask, case in zip(masks, cases, strict=True)])


torch.manual_seed(0)
data = read("train", T.RandCropByPosNegLabeld(KEYS, "mask", PATCH, num_samples=2), T.RandFlipd(KEYS, 0.5))
valid, test = read("valid"), read("test")
model = net = UNet(3, 1, 1, channels=(8, 16, 32), strides=(2, 2), num_res_units=1)
rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
if ranks > 1:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)
sampler = torch.utils.data.DistributedSampler(data, ranks, rank)
loader = DataLoader(data, batch_size=1, sampler=sampler)
optimiser, criterion = torch.optim.Adam(model.parameters(), lr=1e-2), DiceCELoss(sigmoid=True)

for epoch in range(10):
    sampler.set_epoch(epoch)
    data.transform.set_random_state(epoch * ranks + rank)
    model.train()
    for batch in loader:
        loss = criterion(model(batch["image"]), batch["mask"])
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()
    dice = dice_of(valid)
    print(f"epoch {epoch}: validation Dice {float(dice.mean()):.3f}")

dice = dice_of(test)
if rank == 0:
    print(f"test Dice {float(dice.mean()):.3f}")
    torch.save(net.state_dict(), "unet.pt")
