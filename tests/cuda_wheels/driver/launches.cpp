// Precompiled kernels. A launch is checked and does nothing. Unless the thread is dry, which means
// that its caller computes the values, the log names the kernel.
#include <cxxabi.h>

#include <atomic>
#include <cstring>
#include <map>

#include "driver.h"

namespace {

// Plausible answers, from which host code derives the size of a grid.
constexpr int kRegistersPerThread = 32;
constexpr int kActiveBlocks = 2;
constexpr int kActiveClusters = 32;

// What stands between <<< and >>>.
struct Configuration {
  dim3 grid;
  dim3 block;
  size_t shared_memory;
  cudaStream_t stream;
};

thread_local Configuration pushed_configuration;
thread_local int dry_depth = 0;
thread_local size_t num_launches = 0;
std::atomic<bool> is_lazy = false;
auto& kernel_names = *new std::map<const void*, const char*>;  // by their host functions

std::string demangle(const char* symbol) {
  char* demangled = abi::__cxa_demangle(symbol, nullptr, nullptr, nullptr);
  const std::string name = demangled ? demangled : symbol;
  free(demangled);
  return name;
}

std::string kernel_name(const void* kernel) {
  Lock lock(mutex);
  const auto entry = kernel_names.find(kernel);
  return entry == kernel_names.end() ? "an unregistered kernel" : demangle(entry->second);
}

}  // namespace

void standin::count_launch() { ++num_launches; }

bool standin::is_dry() { return dry_depth > 0; }

bool standin::can_launch(dim3 grid, dim3 block, size_t shared_memory) {
  const size_t threads = size_t{block.x} * block.y * block.z;
  if (threads == 0 || threads > kMaxThreadsPerBlock) return false;
  if (grid.x == 0 || grid.y == 0 || grid.z == 0) return false;
  if (grid.y > kMaxGridHeight || grid.z > kMaxGridHeight) return false;
  return shared_memory <= static_cast<size_t>(gpu().max_shared_memory);
}

EXPORT size_t standin_launches() { return num_launches; }

EXPORT int standin_dry(int change) {
  dry_depth += change;
  return dry_depth;
}

EXPORT int standin_lazy(int value) {
  if (value >= 0) is_lazy = value;
  return is_lazy && !standin_is_capturing();
}

// --- what nvcc's generated host code calls -------------------------------------------------------

EXPORT void** standin___cudaRegisterFatBinary(void* binary) { return new void*(binary); }

EXPORT void standin___cudaRegisterFunction(void** /*binary*/, const void* kernel,
                                           char* /*device_function*/, const char* name) {
  Lock lock(mutex);
  kernel_names[kernel] = name;
}

DOES_NOTHING(__cudaRegisterVar)
DOES_NOTHING(__cudaRegisterFatBinaryEnd)
DOES_NOTHING(__cudaUnregisterFatBinary)

EXPORT cudaError_t standin___cudaGetKernel(const void** handle, const void* kernel) {
  *handle = kernel;
  return cudaSuccess;
}

EXPORT cudaError_t standin___cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_memory,
                                                       cudaStream_t stream) {
  pushed_configuration = {grid, block, shared_memory, stream};
  return cudaSuccess;
}

EXPORT cudaError_t standin___cudaPopCallConfiguration(dim3* grid, dim3* block,
                                                      size_t* shared_memory, cudaStream_t* stream) {
  *grid = pushed_configuration.grid;
  *block = pushed_configuration.block;
  *shared_memory = pushed_configuration.shared_memory;
  *stream = pushed_configuration.stream;
  return cudaSuccess;
}

// --- launches ------------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaLaunchKernel(const void* kernel, dim3 grid, dim3 block,
                                            void** /*parameters*/, size_t shared_memory) {
  count_launch();
  if (!is_dry()) log("no-values", kernel_name(kernel));
  return can_launch(grid, block, shared_memory) ? cudaSuccess : fail(cudaErrorInvalidConfiguration);
}
SAME_AS(__cudaLaunchKernel, cudaLaunchKernel)
SAME_AS(cudaLaunchCooperativeKernel, cudaLaunchKernel)

EXPORT cudaError_t standin_cudaLaunchKernelExC(const cudaLaunchConfig_t* config, const void* kernel,
                                               void** parameters) {
  return standin_cudaLaunchKernel(kernel, config->gridDim, config->blockDim, parameters,
                                  config->dynamicSmemBytes);
}

// --- properties of kernels -----------------------------------------------------------------------

EXPORT cudaError_t standin_cudaFuncGetAttributes(cudaFuncAttributes* attributes) {
  // A caller that was compiled with older headers has only the fields before this one.
  memset(attributes, 0, offsetof(cudaFuncAttributes, clusterDimMustBeSet));
  attributes->maxThreadsPerBlock = kMaxThreadsPerBlock;
  attributes->numRegs = kRegistersPerThread;
  attributes->maxDynamicSharedSizeBytes = kDefaultSharedMemory;
  attributes->binaryVersion = gpu().major * 10 + gpu().minor;
  attributes->ptxVersion = attributes->binaryVersion;
  return cudaSuccess;
}

EXPORT CUresult standin_cuFuncGetAttribute(int* value, CUfunction_attribute name) {
  *value = 0;
  if (name == CU_FUNC_ATTRIBUTE_MAX_THREADS_PER_BLOCK) *value = kMaxThreadsPerBlock;
  if (name == CU_FUNC_ATTRIBUTE_NUM_REGS) *value = kRegistersPerThread;
  return CUDA_SUCCESS;
}

EXPORT cudaError_t standin_cudaFuncSetAttribute(const void* /*kernel*/, cudaFuncAttribute name,
                                                int value) {
  if (name == cudaFuncAttributeMaxDynamicSharedMemorySize && value > gpu().max_shared_memory) {
    return fail(cudaErrorInvalidValue);
  }
  return cudaSuccess;
}

// The launch checks the shared memory that these ask for.
DOES_NOTHING(cuFuncSetAttribute)
DOES_NOTHING(cuFuncSetCacheConfig)

EXPORT CUresult standin_cuOccupancyMaxActiveBlocksPerMultiprocessor(int* blocks) {
  *blocks = kActiveBlocks;
  return CUDA_SUCCESS;
}
SAME_AS(cudaOccupancyMaxActiveBlocksPerMultiprocessor, cuOccupancyMaxActiveBlocksPerMultiprocessor)
SAME_AS(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags,
        cuOccupancyMaxActiveBlocksPerMultiprocessor)

EXPORT CUresult standin_cuOccupancyMaxActiveClusters(int* clusters) {
  *clusters = kActiveClusters;
  return CUDA_SUCCESS;
}
SAME_AS(cudaOccupancyMaxActiveClusters, cuOccupancyMaxActiveClusters)

// No kernel reads the map, but the driver's checks of the tensor apply.
EXPORT CUresult standin_cuTensorMapEncodeTiled(CUtensorMap*, CUtensorMapDataType, unsigned rank,
                                               uintptr_t address, const cuuint64_t* sizes,
                                               const cuuint64_t* strides) {
  constexpr size_t kAlignment = 16;
  if (address % kAlignment) return CUDA_ERROR_INVALID_VALUE;
  for (unsigned axis = 0; axis < rank; ++axis) {
    if (sizes[axis] == 0) return CUDA_ERROR_INVALID_VALUE;
    // The first axis is contiguous and has no stride.
    if (axis > 0 && strides[axis - 1] % kAlignment) return CUDA_ERROR_INVALID_VALUE;
  }
  return CUDA_SUCCESS;
}
