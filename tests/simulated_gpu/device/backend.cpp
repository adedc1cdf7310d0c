// A CUDA backend for PyTorch, which replaces that of a CUDA build. Its tensors are ordinary ones of
// the device "cuda", with addresses in host memory. Each operation runs the CPU's kernel on aliases
// of its arguments.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <sys/mman.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include <atomic>
#include <cstring>

using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::DispatchKey;
using c10::IValue;
using c10::OperatorHandle;
using c10::Storage;
using c10::Stream;
using std::optional;
using torch::jit::Stack;

// backend.py describes these two.
struct Memory {
  std::atomic<int64_t> capacity, allocated, peak, mapped;
};
enum Rule { kMixesDevices = 1, kTakesCpuScalars = 2, kIndexes = 4, kWaits = 8, kOnlyLayout = 16 };

namespace {

const c10::DispatchKeySet kCpu(DispatchKey::CPU), kCuda(DispatchKey::CUDA);

// --- devices -------------------------------------------------------------------------------------

int num_devices = 0;
thread_local DeviceIndex current = 0;

DeviceIndex exchange(DeviceIndex index) {
  return index < 0 ? current : std::exchange(current, index);
}

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return at::kCUDA; }
  Device exchangeDevice(Device d) const override { return {type(), exchange(d.index())}; }
  Device getDevice() const override { return {type(), current}; }
  void setDevice(Device d) const override { exchange(d.index()); }
  void uncheckedSetDevice(Device d) const noexcept override { exchange(d.index()); }
  DeviceIndex deviceCount() const noexcept override { return num_devices; }

  // Each device has one stream, on which everything is done at once.
  Stream getStream(Device d) const noexcept override { return Stream(Stream::DEFAULT, d); }
  Stream getDefaultStream(Device d) const override { return getStream(d); }
  Stream getNewStream(Device d, int) const override { return getStream(d); }
  Stream exchangeStream(Stream s) const noexcept override { return s; }
  void record(void**, const Stream&, DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeEvent(void*) const override {}
  void synchronizeStream(const Stream&) const override {}
  void synchronizeDevice(DeviceIndex) const override {}
} guard;
c10::impl::DeviceGuardImplRegistrar registrar(at::kCUDA, &guard);

struct Hooks final : at::CUDAHooksInterface {
  void init() const override {}
  bool hasCUDA() const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  bool isPinnedPtr(const void*) const override { return true; }
  at::Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
  DeviceIndex deviceCount() const override { return num_devices; }
  int getNumGPUs() const override { return num_devices; }
  DeviceIndex getCurrentDevice() const override { return current; }
  const at::Generator& getDefaultGenerator(DeviceIndex) const override {
    return at::detail::getDefaultCPUGenerator();
  }
  at::Generator getNewGenerator(DeviceIndex) const override {
    return at::detail::createCPUGenerator();
  }
};

// PyTorch asks for its hooks once, while it is imported, and keeps them. They have no data, so
// that others can take their place in memory.
static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
const auto* hooks = new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks();

// --- memory --------------------------------------------------------------------------------------

constexpr int64_t kLarge = 1 << 26;  // such blocks take host memory only where they are written
Memory memories[128];                // one for each DeviceIndex
using Pool = void* (*)(size_t size, bool** is_used);
thread_local Pool pool = nullptr;

struct Block {
  Memory& memory;
  int64_t size;
  void* address = nullptr;
  bool* is_used = nullptr;  // of a pool's segment, which outlives its tensor
};

void* allocate_on_host(int64_t size) {
  if (size < kLarge) return aligned_alloc(64, (size + 63) / 64 * 64);
  const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
  void* address = mmap(nullptr, size, PROT_READ | PROT_WRITE, flags, -1, 0);
  return address == MAP_FAILED ? nullptr : address;
}

void release(void* context) {
  std::unique_ptr<Block> block(static_cast<Block*>(context));
  block->memory.allocated -= block->size;
  if (block->is_used) {
    *block->is_used = false;
    return;
  }
  block->memory.mapped -= block->size;
  if (block->size < kLarge) {
    free(block->address);
  } else {
    munmap(block->address, block->size);
  }
}

struct Allocator final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    TORCH_CHECK(current < num_devices, "CUDA error: invalid device ordinal");
    if (!size) return {nullptr, guard.getDevice()};
    Memory& memory = memories[current];
    Block block{memory, static_cast<int64_t>(size)};
    TORCH_CHECK_WITH(OutOfMemoryError, memory.mapped + block.size <= memory.capacity,
                     "CUDA out of memory. Tried to allocate ", size, " bytes, and ",
                     memory.mapped.load(), " of ", memory.capacity.load(), " are in use.");
    block.address = pool ? pool(size, &block.is_used) : allocate_on_host(size);
    TORCH_CHECK(block.address, "The host does not have ", size, " bytes for the simulated GPU.");
    if (!pool) memory.mapped += size;
    memory.allocated += size;
    memory.peak = std::max<int64_t>(memory.peak, memory.allocated);
    return {block.address, new Block(block), release, guard.getDevice()};
  }
  void copy_data(void* to, const void* from, size_t size) const override { memcpy(to, from, size); }
} allocator;

// The same bytes as a storage of another device, which keeps the first alive.
Storage alias(const Storage& storage, Device device) {
  auto drop = [](void* owner) { delete static_cast<Storage*>(owner); };
  c10::DataPtr data(storage.mutable_data(), new Storage(storage), drop, device);
  return {{}, storage.nbytes(), std::move(data), c10::GetCPUAllocator(), device.is_cpu()};
}

Storage upload(const Storage& source) {
  Storage storage({}, source.nbytes(), &allocator, true);
  memcpy(storage.mutable_data(), source.data(), source.nbytes());
  return storage;
}

void copy_layout(const Tensor& to, const Tensor& from) {
  auto* tensor = to.unsafeGetTensorImpl();
  tensor->set_sizes_and_strides(from.sizes(), from.strides(), from.storage_offset());
}

Tensor with_storage(const Tensor& like, Storage storage) {
  const auto keys = storage.device().is_cpu() ? kCpu : kCuda;
  Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), keys, like.dtype());
  copy_layout(tensor, like);
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

Tensor on_host(const Tensor& x) { return with_storage(x, alias(x.storage(), at::kCPU)); }
Tensor on_gpu(const Tensor& x) { return with_storage(x, alias(x.storage(), guard.getDevice())); }

// --- operations ----------------------------------------------------------------------------------

void (*on_wait)() = nullptr;

void replace_tensors(IValue& value, c10::function_ref<Tensor(const Tensor&)> function) {
  if (value.isTensor() && value.toTensor().defined()) {
    value = function(value.toTensor());
  } else if (value.isList() && !value.isIntList()) {
    auto list = value.toList().copy();
    for (size_t i = 0; i < list.size(); ++i) {
      IValue element = list.get(i);
      replace_tensors(element, function);
      list.set(i, element);
    }
    value = list;
  }
}

// Whether the CPU waits for the GPU, as `torch.cuda.set_sync_debug_mode` has it.
bool waits(const std::string& name, int rules, c10::ArrayRef<IValue> arguments) {
  if (name == "aten::copy_") {
    const Tensor& target = arguments[0].toTensor();
    const bool is_blocking = !arguments[2].toBool();
    return is_blocking && target.numel() && target.device() != arguments[1].toTensor().device();
  }
  if (name == "aten::repeat_interleave") return arguments[1].isNone();  // its `output_size`
  if (rules & kIndexes) {  // a mask is turned into indices
    for (const IValue& index : arguments[1].toListRef())
      if (index.isTensor() && index.toTensor().dtype() == at::kBool) return true;
  }
  return rules & kWaits;
}

// The tensors of one call of an operation, as the caller has them and as the CPU's kernel does.
struct Call {
  struct Input {
    Tensor given, host;
    bool is_written;
  };
  int rules;
  std::vector<Input> inputs;
  optional<Device> device, wrong_device;

  Tensor to_host(const Tensor& tensor, const c10::Argument& argument) {
    const bool is_written = argument.alias_info() && argument.alias_info()->isWrite();
    if (tensor.is_cuda() && !device) device = tensor.device();
    const bool may_differ = tensor.is_cpu() && !is_written && may_be_on_cpu(tensor, argument);
    if (tensor.device() != device && !may_differ) wrong_device = tensor.device();
    inputs.push_back({tensor, tensor.is_cuda() ? host_alias(tensor) : tensor, is_written});
    return inputs.back().host;
  }

  bool may_be_on_cpu(const Tensor& tensor, const c10::Argument& argument) const {
    if (tensor.unsafeGetTensorImpl()->is_wrapped_number()) return true;
    if (rules & kIndexes && argument.name() == "indices") return true;
    return rules & kTakesCpuScalars && !tensor.dim();
  }

  // Views of one storage stay so, since kernels refuse an output that overlaps an input.
  Tensor host_alias(const Tensor& tensor) const {
    for (const Input& input : inputs) {
      if (tensor.is_same(input.given)) return input.host;
    }
    for (const Input& input : inputs) {
      if (tensor.is_alias_of(input.given)) return with_storage(tensor, input.host.storage());
    }
    return on_host(tensor);
  }

  void check_devices(const std::string& name) const {
    if (rules & kMixesDevices || !device || !wrong_device) return;
    const std::string first = device->str(), second = wrong_device->str();
    TORCH_CHECK(false, "Expected all tensors to be on the same device, but found at least two ",
                "devices, ", std::max(first, second), " and ", std::min(first, second), "! (",
                name, ")");
  }

  // A kernel resizes its argument `out` if that has another shape.
  void follow_resizes() const {
    for (const auto& [given, host, is_written] : inputs) {
      if (!is_written) continue;
      if (host.storage().data() != given.storage().data())
        given.unsafeGetTensorImpl()->set_storage_keep_dtype(upload(host.storage()));
      if (host.sizes() != given.sizes() || host.strides() != given.strides())
        copy_layout(given, host);
    }
  }

  Tensor to_gpu(const Tensor& result) const {
    for (const Input& input : inputs) {
      if (result.is_same(input.host)) return input.given;
    }
    for (const Input& input : inputs) {
      if (result.is_alias_of(input.host)) return with_storage(result, input.given.storage());
    }
    return with_storage(result, upload(result.storage()));
  }
};

struct Kernel final : c10::OperatorKernel {
  OperatorHandle on_cpu;
  int rules;
  Kernel(OperatorHandle on_cpu, int rules) : on_cpu(on_cpu), rules(rules) {}

  void operator()(const OperatorHandle& operation, c10::DispatchKeySet, Stack* stack) {
    const auto& schema = operation.schema();
    const auto arguments = torch::jit::last(*stack, schema.arguments().size());
    if (rules & kOnlyLayout) {
      c10::DeviceGuard on_device(arguments[0].toTensor().device());
      return on_cpu.redispatchBoxed(kCpu, stack);
    }
    if (on_wait && waits(schema.name(), rules, arguments)) on_wait();
    Call call{rules};
    auto value = stack->end() - arguments.size();
    for (const auto& argument : schema.arguments()) {
      if (value->isDevice() && value->toDevice().is_cuda()) {
        call.device = value->toDevice();
        *value = Device(at::kCPU);
      }
      replace_tensors(*value++, [&](const Tensor& x) { return call.to_host(x, argument); });
    }
    call.check_devices(schema.name());
    compute(stack);
    c10::OptionalDeviceGuard on_device(call.device);
    call.follow_resizes();
    for (value = stack->end() - schema.returns().size(); value != stack->end(); ++value)
      replace_tensors(*value, [&](const Tensor& x) { return call.to_gpu(x); });
  }

  void compute(Stack* stack) const {
    c10::impl::ExcludeDispatchKeyGuard plain(c10::autograd_dispatch_keyset_with_ADInplaceOrView |
                                             c10::autocast_dispatch_keyset);
    on_cpu.redispatchBoxed(kCpu, stack);
  }
};

Tensor empty(at::IntArrayRef size, optional<at::ScalarType> dtype, optional<at::Layout>,
             optional<Device> device, optional<bool>, optional<at::MemoryFormat> format) {
  c10::OptionalDeviceGuard on_device(device);
  return at::detail::empty_generic(size, &allocator, kCuda, c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(at::IntArrayRef size, at::IntArrayRef stride, optional<at::ScalarType> dtype,
                     optional<at::Layout>, optional<Device> device, optional<bool>) {
  c10::OptionalDeviceGuard on_device(device);
  const auto type = c10::dtype_or_default(dtype);
  return at::detail::empty_strided_generic(size, stride, &allocator, kCuda, type);
}

// Linux returns discarded pages as zeros, so a KV cache of gigabytes takes no host memory.
Tensor& zero(Tensor& tensor) {
#ifdef __linux__
  const size_t size = tensor.nbytes();
  const bool is_whole = tensor.is_contiguous() && size == tensor.storage().nbytes();
  if (is_whole && size >= kLarge && !madvise(tensor.data_ptr(), size, MADV_DONTNEED)) return tensor;
#endif
  return tensor.fill_(0);
}

OperatorHandle find_operation(const char* name) {
  return c10::Dispatcher::singleton().findSchema(torch::jit::parseName(name)).value();
}

// PyTorch warns when a kernel replaces another.
struct IgnoreWarnings final : c10::WarningHandler {
  void process(const c10::Warning&) override {}
} ignore_warnings;

}  // namespace

TORCH_LIBRARY_FRAGMENT(simulated_gpu, library) {
  c10::SetAllocator(at::kCUDA, &allocator);
  auto no_timer = [](Device) { return nullptr; };  // DDP's timer would record CUDA's events
  c10d::TimerRegistry()->Register(at::kCUDA, no_timer, c10::REGISTRY_PREFERRED);
  library.def("on_host", on_host);
  library.def("on_gpu", on_gpu);
}

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);  // attention calls it directly
  c10::WarningUtils::WarningHandlerGuard quiet(&ignore_warnings);
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("zero_", zero);
}

// --- for Python ----------------------------------------------------------------------------------

extern "C" {

void set_device_count(int count) { num_devices = count; }
int exchange_device(int index) { return exchange(index); }
Memory* memory_of(int index) { return &memories[index]; }
Pool exchange_pool(Pool next) { return std::exchange(pool, next); }
void set_wait_callback(void (*callback)()) { on_wait = callback; }

// The operation `name` runs the CPU's kernel of the operation `on_cpu`, until the process ends.
void register_kernel(const char* name, const char* on_cpu, int rules) {
  const OperatorHandle operation = find_operation(name);
  if (operation.hasTag(at::Tag::pointwise)) rules |= kTakesCpuScalars;
  const std::string space(*operation.operator_name().getNamespace());
  auto* library = new torch::Library(torch::Library::IMPL, space, DispatchKey::CUDA, __FILE__, 0);
  auto kernel = std::make_unique<Kernel>(find_operation(on_cpu), rules);
  c10::WarningUtils::WarningHandlerGuard quiet(&ignore_warnings);
  library->impl(name, torch::CppFunction::makeFromBoxedFunctor(std::move(kernel)));
}

void resize_storage(c10::StorageImpl* storage, c10::StorageImpl* resized) {
  memcpy(resized->mutable_data(), storage->data(), std::min(resized->nbytes(), storage->nbytes()));
  storage->set_data_ptr_noswap(resized->set_data_ptr({}));
  storage->set_nbytes(resized->nbytes());
}
}
