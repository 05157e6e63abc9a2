"""A small vision transformer on digits, with a Hugging Face Trainer."""

import numpy as np
import torch
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification

import degan

root = degan.data_root("data/site0")


def read(part):
    arrays = np.load(root / f"digits-{part}.npz")
    images, labels = torch.from_numpy(arrays["images"]), arrays["labels"].tolist()
    return [{"pixel_values": image, "labels": label} for image, label in zip(images, labels, strict=True)]


def accuracy(prediction):
    degan.score(prediction.predictions, prediction.label_ids, metrics="accuracy")
    return {"accuracy": (prediction.predictions.argmax(axis=1) == prediction.label_ids).mean()}


torch.manual_seed(0)
sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 4}
model = ViTForImageClassification(ViTConfig(image_size=8, patch_size=4, num_channels=1, num_labels=10, **sizes))
quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "dataloader_pin_memory": False}
arguments = TrainingArguments("vit", num_train_epochs=10, learning_rate=3e-3, eval_strategy="epoch", **quiet)
trainer = Trainer(model, arguments, train_dataset=read("train"), eval_dataset=read("valid"), compute_metrics=accuracy)
trainer.add_callback(degan.huggingface_callback(labels=range(10)))
trainer.train()

print(f"test accuracy {trainer.predict(read('test')).metrics['test_accuracy']:.3f}")
trainer.save_model()
