# Why statements for CUDA do not run on the simulated GPUs; cuda_lines.py reads this list.
# An entry is the beginning of "PATH::FUNCTION: STATEMENT".

They are for a machine without a usable GPU.:
  - "experiments/benchmarks/gpu/_gpu_items.py::environment: (report.left_out"
  - "rlzoo/cli/doctor_checks.py::gpus: has_gpu"
  - 'rlzoo/cli/doctor_checks.py::gpus: return Finding("FIX"'
  - "rlzoo/engines/servers/command.py::ServerSettings.check: raise"
  - "rlzoo/loop/checks/trainer_checks.py::check_accelerator: refuse"
  - "rlzoo/utils/cuda_driver.py::why_no_cuda:"

They follow a failure of CUDA, NCCL or vLLM, which no stand-in has.:
  - "rlzoo/engines/servers/weight_transfer.py::sync_client.Client._post:"
  - "rlzoo/engines/servers/weight_transfer.py::send_by_nccl: raise"
  - "rlzoo/engines/vllm/engine.py::VLLMEngine.wake: log.warning"
  - "rlzoo/loop/memory_fit_check.py::fits: raise"
  - "rlzoo/loop/memory_fit_check.py::reserve_states: raise #"
  - "rlzoo/memory/offload.py::Offload.release: log.warning"

The forecast refuses these settings first.:
  - "rlzoo/memory/offload.py::check_supported: raise cannot_offload"

They need vLLM 0.33 or newer.:
  - "rlzoo/engines/servers/weight_transfer.py::FullWeightSource."

They report an item of gpu-check that fails or lacks its model.:
  - "experiments/benchmarks/gpu/_gpu_items.py::takes_flash: return False"
  - 'experiments/benchmarks/gpu/_gpu_items.py::speculative_decoding: report.left_out.append(f"it'
  - "experiments/benchmarks/gpu/_gpu_items.py::speculative_decoding: return"
  - "experiments/benchmarks/gpu/_gpu_speed.py::update_speed: report.wrong"
  - "experiments/benchmarks/gpu/_gpu_speed.py::update_speed: continue"
  - "experiments/benchmarks/gpu/_gpu_workspace.py::Workspace.finish:"
  - "experiments/benchmarks/gpu/_gpu_workspace.py::Workspace.kill_when: raise"
  - "experiments/benchmarks/gpu/_gpu_workspace.py::Workspace.tests: raise"
  - "experiments/benchmarks/gpu/_gpu_workspace.py::why_no_tests:"
  - "experiments/benchmarks/gpu/_gpu_workspace.py::read_report: message"
  - "experiments/benchmarks/gpu/_gpu_workspace.py::read_report: report.wrong"

Only a model of real size comes close to its forecast.:
  - "experiments/benchmarks/gpu/_gpu_speed.py::update_speed: report.expect"

They imitate a GPU with tensors of the CPU.:
  - "rlzoo/testing/devices.py::"
