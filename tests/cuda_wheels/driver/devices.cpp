// The GPUs, their properties and their contexts.
#include <climits>
#include <cstdio>
#include <cstring>
#include <sstream>
#include <vector>

#include "driver.h"

namespace {

constexpr Gpu kGpus[] = {
    {"A100", "NVIDIA A100-SXM4-80GB", 8, 0, 108, 163 * kKiB, 40 * kMiB, 81153 * kMiB},
    {"H100", "NVIDIA H100 80GB HBM3", 9, 0, 132, 227 * kKiB, 50 * kMiB, 81079 * kMiB},
    {"B200", "NVIDIA B200", 10, 0, 148, 227 * kKiB, 126 * kMiB, 182631 * kMiB},
};
constexpr int kReservedSharedMemory = kKiB;
// A context's handle is this plus its device, so that none is null.
constexpr uintptr_t kFirstContext = 0x100;

thread_local int device_of_thread = 0;
bool context_exists[kMaxGpus] = {};

// As in CUDA, the list ends before the first index that names no GPU.
std::vector<int> parse_visible_devices() {
  std::stringstream names(environment("CUDA_VISIBLE_DEVICES", "0,1,2,3,4,5,6,7"));
  std::vector<int> indices;
  for (std::string name; getline(names, name, ',');) {
    const int index = atoi(name.c_str());
    if (index < 0 || index >= count_physical_gpus()) break;
    indices.push_back(index);
  }
  return indices;
}

// The physical index of each device. As in CUDA, the first call fixes them.
const std::vector<int>& visible_devices() {
  static const auto& indices = *new std::vector<int>(parse_visible_devices());
  return indices;
}

bool is_device(int device) {
  return device >= 0 && device < static_cast<int>(visible_devices().size());
}

int attribute(CUdevice_attribute name) {
  switch (name) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR:
      return gpu().major;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR:
      return gpu().minor;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT:
      return gpu().multiprocessors;
    case CU_DEVICE_ATTRIBUTE_L2_CACHE_SIZE:
      return gpu().l2_cache;
    case CU_DEVICE_ATTRIBUTE_CLUSTER_LAUNCH:
      return gpu().major >= 9;

    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK:
      return kDefaultSharedMemory;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN:
      return gpu().max_shared_memory;
    case CU_DEVICE_ATTRIBUTE_RESERVED_SHARED_MEMORY_PER_BLOCK:
      return kReservedSharedMemory;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_MULTIPROCESSOR:
      return gpu().max_shared_memory + kReservedSharedMemory;

    case CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_BLOCK:
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_X:
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_Y:
      return kMaxThreadsPerBlock;
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_Z:
      return 64;
    case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_X:
      return INT_MAX;
    case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_Y:
    case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_Z:
      return kMaxGridHeight;
    case CU_DEVICE_ATTRIBUTE_WARP_SIZE:
    case CU_DEVICE_ATTRIBUTE_MAX_BLOCKS_PER_MULTIPROCESSOR:
      return 32;
    case CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_MULTIPROCESSOR:
      return 2048;
    case CU_DEVICE_ATTRIBUTE_MAX_REGISTERS_PER_BLOCK:
    case CU_DEVICE_ATTRIBUTE_MAX_REGISTERS_PER_MULTIPROCESSOR:
    case CU_DEVICE_ATTRIBUTE_TOTAL_CONSTANT_MEMORY:
      return 65536;

    // An H100's speeds, which only heuristics read.
    case CU_DEVICE_ATTRIBUTE_CLOCK_RATE:
      return 1980000;  // kHz
    case CU_DEVICE_ATTRIBUTE_MEMORY_CLOCK_RATE:
      return 2619000;  // kHz
    case CU_DEVICE_ATTRIBUTE_GLOBAL_MEMORY_BUS_WIDTH:
      return 5120;  // bits

    case CU_DEVICE_ATTRIBUTE_CAN_MAP_HOST_MEMORY:
    case CU_DEVICE_ATTRIBUTE_CAN_USE_HOST_POINTER_FOR_REGISTERED_MEM:
    case CU_DEVICE_ATTRIBUTE_CONCURRENT_KERNELS:
    case CU_DEVICE_ATTRIBUTE_COOPERATIVE_LAUNCH:
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_HOST_REGISTER_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_MANAGED_MEMORY:
    case CU_DEVICE_ATTRIBUTE_MEMORY_POOLS_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_UNIFIED_ADDRESSING:
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
      return true;
    default:
      return 0;
  }
}

void copy_attributes(cudaDeviceProp& properties) {
#define COPY(field, name) properties.field = attribute(CU_DEVICE_ATTRIBUTE_##name)
  COPY(major, COMPUTE_CAPABILITY_MAJOR);
  COPY(minor, COMPUTE_CAPABILITY_MINOR);
  COPY(multiProcessorCount, MULTIPROCESSOR_COUNT);
  COPY(l2CacheSize, L2_CACHE_SIZE);
  COPY(clusterLaunch, CLUSTER_LAUNCH);
  COPY(sharedMemPerBlock, MAX_SHARED_MEMORY_PER_BLOCK);
  COPY(sharedMemPerBlockOptin, MAX_SHARED_MEMORY_PER_BLOCK_OPTIN);
  COPY(reservedSharedMemPerBlock, RESERVED_SHARED_MEMORY_PER_BLOCK);
  COPY(sharedMemPerMultiprocessor, MAX_SHARED_MEMORY_PER_MULTIPROCESSOR);
  COPY(maxThreadsPerBlock, MAX_THREADS_PER_BLOCK);
  COPY(maxThreadsDim[0], MAX_BLOCK_DIM_X);
  COPY(maxThreadsDim[1], MAX_BLOCK_DIM_Y);
  COPY(maxThreadsDim[2], MAX_BLOCK_DIM_Z);
  COPY(maxGridSize[0], MAX_GRID_DIM_X);
  COPY(maxGridSize[1], MAX_GRID_DIM_Y);
  COPY(maxGridSize[2], MAX_GRID_DIM_Z);
  COPY(warpSize, WARP_SIZE);
  COPY(maxBlocksPerMultiProcessor, MAX_BLOCKS_PER_MULTIPROCESSOR);
  COPY(maxThreadsPerMultiProcessor, MAX_THREADS_PER_MULTIPROCESSOR);
  COPY(regsPerBlock, MAX_REGISTERS_PER_BLOCK);
  COPY(regsPerMultiprocessor, MAX_REGISTERS_PER_MULTIPROCESSOR);
  COPY(totalConstMem, TOTAL_CONSTANT_MEMORY);
  COPY(memoryBusWidth, GLOBAL_MEMORY_BUS_WIDTH);
  COPY(canMapHostMemory, CAN_MAP_HOST_MEMORY);
  COPY(concurrentKernels, CONCURRENT_KERNELS);
  COPY(cooperativeLaunch, COOPERATIVE_LAUNCH);
  COPY(unifiedAddressing, UNIFIED_ADDRESSING);
#undef COPY
}

const Gpu& find_gpu(const std::string& key) {
  for (const Gpu& candidate : kGpus) {
    if (key == candidate.key) return candidate;
  }
  abort_with("STANDIN_GPU=" + key + " is unknown. Set it to A100, H100 or B200.");
}

}  // namespace

const Gpu& standin::gpu() {
  static const Gpu& chosen = find_gpu(environment("STANDIN_GPU", "H100"));
  return chosen;
}

int standin::count_physical_gpus() { return std::stoi(environment("STANDIN_GPUS", "1")); }

int standin::current_device() { return device_of_thread; }

bool standin::has_context(int device) { return context_exists[device]; }

void standin::create_context() { context_exists[device_of_thread] = true; }

// --- choosing a device ---------------------------------------------------------------------------

EXPORT CUresult standin_cuDeviceGetCount(int* count) {
  *count = visible_devices().size();
  return CUDA_SUCCESS;
}

EXPORT cudaError_t standin_cudaGetDeviceCount(int* count) {
  *count = visible_devices().size();
  return *count ? cudaSuccess : fail(cudaErrorNoDevice);
}

EXPORT CUresult standin_cuDeviceGet(CUdevice* device, int ordinal) {
  *device = ordinal;
  return CUDA_SUCCESS;
}

EXPORT cudaError_t standin_cudaGetDevice(int* device) {
  *device = device_of_thread;
  return cudaSuccess;
}
SAME_AS(cuCtxGetDevice, cudaGetDevice)

EXPORT cudaError_t standin_cudaSetDevice(int device) {
  if (!is_device(device)) return fail(cudaErrorInvalidDevice);
  device_of_thread = device;
  create_context();
  return cudaSuccess;
}

// --- properties ----------------------------------------------------------------------------------

EXPORT CUresult standin_cuDeviceGetAttribute(int* value, CUdevice_attribute name) {
  *value = attribute(name);
  return CUDA_SUCCESS;
}
SAME_AS(cudaDeviceGetAttribute, cuDeviceGetAttribute)

EXPORT CUresult standin_cuDeviceGetName(char* name, int size) {
  snprintf(name, size, "%s", gpu().name);
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuDeviceTotalMem(size_t* bytes) {
  *bytes = gpu().memory;
  return CUDA_SUCCESS;
}

EXPORT cudaError_t standin_cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  if (!is_device(device)) return fail(cudaErrorInvalidDevice);
  *properties = {};
  strcpy(properties->name, gpu().name);
  properties->totalGlobalMem = gpu().memory;
  // nvml.cpp reads the physical index back from these two.
  properties->pciBusID = visible_devices()[device];
  properties->uuid.bytes[sizeof(cudaUUID_t) - 1] = visible_devices()[device];
  copy_attributes(*properties);
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaDeviceGetPCIBusId(char* id, int size, int device) {
  if (!is_device(device)) return fail(cudaErrorInvalidDevice);
  snprintf(id, size, "0000:%02x:00.0", visible_devices()[device]);
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaDeviceCanAccessPeer(int* can_access, int device, int peer) {
  *can_access = device != peer;
  return cudaSuccess;
}

DOES_NOTHING(cudaDeviceEnablePeerAccess)

// --- contexts: each device has only its primary one ----------------------------------------------

EXPORT CUresult standin_cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  *flags = 0;
  *active = has_context(device);
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuDevicePrimaryCtxRetain(uintptr_t* context, CUdevice device) {
  context_exists[device] = true;
  *context = kFirstContext + device;
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuCtxGetCurrent(uintptr_t* context) {
  *context = has_context(device_of_thread) ? kFirstContext + device_of_thread : 0;
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuCtxSetCurrent(uintptr_t context) {
  if (context) device_of_thread = context - kFirstContext;
  return CUDA_SUCCESS;
}

// Triton asks for the size of printf's buffer.
EXPORT CUresult standin_cuCtxGetLimit(size_t* limit) {
  *limit = kMiB;
  return CUDA_SUCCESS;
}
