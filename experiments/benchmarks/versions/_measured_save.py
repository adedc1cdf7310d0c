"""Saves a model, and prints the bytes by which that has raised the peak memory of the process.

    python _measured_save.py MODEL FOLDER full|lora

It runs with any version of rlzoo from 0.9.0 on.
"""

import sys

from rlzoo import GRPO
from rlzoo.logs.machine import process_peak, reset_process_peak

if __name__ == "__main__":
    model, folder, training = sys.argv[1:]
    algo = GRPO(model, lora={"r": 8} if training == "lora" else None)
    algo.configure_model()
    # transformers may map the weights from their files. Training would have read them all.
    for weight in algo.policy.parameters():
        weight.data = weight.data.clone()
    reset_process_peak()
    before = process_peak()
    algo.save_pretrained(folder)
    print(process_peak() - before)
