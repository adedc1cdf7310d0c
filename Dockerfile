# rlzoo with the versions of requirements/cuda.txt: see docs/installation.md.
FROM python:3.14-slim-bookworm

# Triton and PyTorch's compiler build small modules at run time, which needs a compiler.
# CUDA's libraries come as wheels, so the image needs no CUDA toolkit.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates g++ make \
    && rm -rf /var/lib/apt/lists/*

WORKDIR /opt/rlzoo
COPY . .
RUN UV_NO_CACHE=1 PIP_NO_CACHE_DIR=1 make venv REQUIREMENTS=requirements/cuda.txt
ENV PATH=/opt/rlzoo/.venv/bin:$PATH

# NVIDIA's container runtime mounts the host's driver, with NVML and nvidia-smi.
ENV NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=compute,utility

WORKDIR /workspace
# Importing compiles the modules, which every new container would otherwise do again.
RUN python -c "import vllm, deepspeed, rlzoo.run"
