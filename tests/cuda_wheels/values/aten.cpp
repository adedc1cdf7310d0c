// Gives values to ATen's CUDA operations. The real kernel runs first, with its checks, its
// allocations and launches that do nothing. The CPU's kernel then fills the real one's results.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/ops/empty.h>
#include <c10/core/InferenceMode.h>
#include <torch/library.h>

#include "../driver/standin.h"

using at::Tensor;
using c10::Device;
using c10::DispatchKey;
using c10::IValue;
using c10::OperatorHandle;
using torch::jit::Stack;

namespace {

// The bits of give_values' `rules`.
enum Rule {
  // The real kernel does not run, since its host code reads what the GPU has computed.
  kOnlyCpu = 1,
  // The values are skipped while the process is lazy.
  kCostly = 2,
};

const c10::DispatchKeySet kCpu(DispatchKey::CPU);

// --- tensors -------------------------------------------------------------------------------------

// A tensor of the CPU at the same address. It owns nothing, so that the caching allocator reuses
// memory as it does on a GPU.
Tensor on_host(const Tensor& x) {
  if (!x.defined() || !x.is_cuda()) return x;
  c10::DataPtr data(const_cast<void*>(x.storage().data()), Device(at::kCPU));
  c10::Storage storage({}, x.storage().nbytes(), std::move(data), /*allocator=*/nullptr,
                       /*resizable=*/false);
  Tensor alias = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), kCpu, x.dtype());
  alias.unsafeGetTensorImpl()->set_sizes_and_strides(x.sizes(), x.strides(), x.storage_offset());
  return alias;
}

Tensor copy_to_gpu(const Tensor& x, Device device) {
  Tensor copy = at::empty(x.sizes(), x.options().device(device));
  on_host(copy).copy_(x);
  return copy;
}

IValue map_tensors(const IValue& value, c10::function_ref<Tensor(const Tensor&)> function) {
  if (value.isTensor()) return function(value.toTensor());
  if (!value.isList() || value.isIntList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); ++i) list.set(i, map_tensors(list.get(i), function));
  return list;
}

bool is_defined_tensor(const IValue& value) {
  return value.isTensor() && value.toTensor().defined();
}

// Copies a result of the CPU's kernel into that of the real one.
void fill(const IValue& to, const IValue& from, const std::string& operation_name) {
  if (to.isTensorList()) {
    for (size_t i = 0; i < to.toListRef().size(); ++i) {
      fill(to.toListRef()[i], from.toListRef()[i], operation_name);
    }
    return;
  }
  if (!is_defined_tensor(to) || !is_defined_tensor(from)) return;
  const Tensor& target = to.toTensor();
  const Tensor& source = from.toTensor();
  if (target.numel() == 0 || target.const_data_ptr() == source.const_data_ptr()) return;
  TORCH_CHECK(target.numel() == source.numel(), "The stand-in cannot give values to ",
              operation_name, ": its results on a GPU and on the CPU have different shapes.");
  target.copy_(source.reshape(target.sizes()));
}

// --- arguments -----------------------------------------------------------------------------------

Stack last_values(const Stack& stack, size_t count) {
  return Stack(stack.end() - count, stack.end());
}

Device find_gpu(const Stack& arguments) {
  for (const IValue& argument : arguments) {
    if (is_defined_tensor(argument) && argument.toTensor().is_cuda()) {
      return argument.toTensor().device();
    }
  }
  return Device(at::kCUDA);
}

// The real kernel has advanced the GPU's generator, whose state seeds one for the CPU.
at::Generator generator_on_host(const IValue& argument, Device device) {
  // PyTorch does not tell a generator's offset during a capture.
  if (standin_is_capturing()) return at::detail::createCPUGenerator();
  const at::Generator generator =
      argument.isGenerator() ? argument.toGenerator()
                             : at::detail::getCUDAHooks().getDefaultGenerator(device.index());
  // Knuth's multiplier keeps the offsets of neighboring seeds apart.
  constexpr uint64_t kMultiplier = 2654435761u;
  const uint64_t seed = generator.current_seed() * kMultiplier + generator.get_offset();
  return at::detail::createCPUGenerator(seed);
}

Stack arguments_on_host(const OperatorHandle& operation, const Stack& arguments) {
  Stack converted;
  for (size_t i = 0; i < arguments.size(); ++i) {
    if (operation.schema().arguments()[i].name() == "generator") {
      converted.push_back(generator_on_host(arguments[i], find_gpu(arguments)));
    } else if (arguments[i].isDevice()) {
      converted.push_back(Device(at::kCPU));
    } else {
      converted.push_back(map_tensors(arguments[i], on_host));
    }
  }
  return converted;
}

// --- kernels -------------------------------------------------------------------------------------

// Returns the results of the CPU's kernel, and copies them into `targets`. Autograd, autocast and
// Python's modes have already seen the operation, and must not see its parts.
Stack compute(const OperatorHandle& operation, Stack stack, const Stack& targets) {
  c10::InferenceMode inference;
  c10::impl::ExcludeDispatchKeyGuard only_kernels(
      c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset |
      c10::python_ks);
  operation.redispatchBoxed(kCpu, &stack);
  for (size_t i = 0; i < targets.size(); ++i) fill(targets[i], stack[i], operation.schema().name());
  return stack;
}

void run_only_on_cpu(const OperatorHandle& operation, Stack* stack) {
  // On a GPU, such an operation waits for its stream.
  TORCH_CHECK(!standin_is_capturing(),
              "CUDA error: operation not permitted when stream is capturing");
  const Stack arguments = torch::jit::pop(*stack, operation.schema().arguments().size());
  const Device device = find_gpu(arguments);
  for (const IValue& result : compute(operation, arguments_on_host(operation, arguments), {})) {
    stack->push_back(map_tensors(result, [&](const Tensor& x) { return copy_to_gpu(x, device); }));
  }
}

struct DryGuard {
  DryGuard() { standin_dry(1); }
  ~DryGuard() { standin_dry(-1); }
};

class KernelWithValues final : public c10::OperatorKernel {
 public:
  KernelWithValues(c10::SafeKernelFunction real, int rules) : real_(real), rules_(rules) {}

  void operator()(const OperatorHandle& operation, c10::DispatchKeySet keys, Stack* stack) {
    if (rules_ & kOnlyCpu) return run_only_on_cpu(operation, stack);
    // Within another operation's real kernel, only the outer operation needs values.
    if (standin_dry(0)) return real_.callBoxed(operation, keys, stack);

    const Stack arguments = last_values(*stack, operation.schema().arguments().size());
    const bool has_launched = run_dry(operation, keys, stack);
    if (!has_launched || (rules_ & kCostly && standin_lazy(-1))) return;

    const Stack inputs = arguments_on_host(operation, arguments);
    Stack targets = last_values(*stack, operation.schema().returns().size());
    for (IValue& target : targets) target = map_tensors(target, on_host);
    standin_enqueue([=] { compute(operation, inputs, targets); });
  }

 private:
  // Returns whether the real kernel has given the GPU any work.
  bool run_dry(const OperatorHandle& operation, c10::DispatchKeySet keys, Stack* stack) {
    const size_t launches_before = standin_launches();
    DryGuard dry;
    real_.callBoxed(operation, keys, stack);
    return standin_launches() > launches_before;
  }

  c10::SafeKernelFunction real_;
  int rules_;
};

struct IgnoreWarnings final : c10::WarningHandler {
  void process(const c10::Warning&) override {}
};

}  // namespace

TORCH_LIBRARY_FRAGMENT(standin, library) {
  library.def("on_host(Tensor x) -> Tensor");
  library.impl("on_host", DispatchKey::CompositeImplicitAutograd, on_host);
}

// Wraps the CUDA kernel of the operation `name`, such as "aten::add.Tensor".
extern "C" void give_values(const char* name, int rules) {
  // Never freed, since that would remove the kernels.
  static auto& library =
      *new torch::Library(torch::Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
  const OperatorHandle operation =
      c10::Dispatcher::singleton().findSchema(torch::jit::parseName(name)).value();
  const auto real = operation.getComputedKernelForDispatchKey(DispatchKey::CUDA);
  auto kernel = std::make_unique<KernelWithValues>(real, rules);

  // PyTorch warns when a kernel is replaced.
  IgnoreWarnings handler;
  c10::WarningUtils::WarningHandlerGuard quiet(&handler);
  library.impl(name, torch::CppFunction::makeFromBoxedFunctor(std::move(kernel)));
}
