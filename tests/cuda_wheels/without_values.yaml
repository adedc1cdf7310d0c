# What may run without an effect, and why nothing needs it. The names are patterns, as in a shell.
# Any other such line in the driver's log fails the run.

no-values:  # kernels
  "*prepare_varlen_num_blocks_kernel*": It schedules FlashAttention 3, whose stand-in needs no schedule.

stub:  # functions that the stand-in lacks, and that report success or no support
  nvmlSystemGetConfComputeState: vLLM then assumes a GPU without confidential computing.
  nvmlDeviceGetMaxClockInfo: Inductor only estimates times with it.

refused:  # functions that report that they are not supported
  cuMemExportToShareableHandle: >-
    PyTorch's symmetric memory cannot start. vLLM then uses its own all-reduce, as it does for small
    tensors anyway, and NCCL.
