// Allocations, copies and questions about pointers. A process counts only its own allocations.
#include <sys/mman.h>

#include <cstring>
#include <map>

#include "driver.h"

namespace {

constexpr size_t kContextBytes = 520 * kMiB;
constexpr size_t kPageBytes = 4 * kKiB;

auto& ranges = *new std::map<const void*, Range>;  // by their starts
size_t allocated_bytes[kMaxGpus] = {};

cudaError_t allocate(void** address, size_t size, int device) {
  create_context();
  *address = nullptr;
  if (size == 0) return cudaSuccess;
  if (device != kPinnedHost && !take_bytes(device, size)) return fail(cudaErrorMemoryAllocation);
  char* start = map_pages(nullptr, size, PROT_READ | PROT_WRITE);
  add_range({start, size, device});
  *address = start;
  return cudaSuccess;
}

bool is_on_gpu(const void* address) {
  Lock lock(mutex);
  const Range* range = find_range(address);
  return range && range->device != kPinnedHost;
}

// Discarded pages read as zeros and take no host memory, which could not hold vLLM's KV cache.
void discard(char* start, size_t size) {
  const size_t head = -reinterpret_cast<uintptr_t>(start) % kPageBytes;
  const size_t whole_pages = (size - head) / kPageBytes * kPageBytes;
  memset(start, 0, head);
  madvise(start + head, whole_pages, MADV_DONTNEED);
  memset(start + head + whole_pages, 0, size - head - whole_pages);
}

void set_bytes(char* start, int value, size_t size) {
  if (value == 0 && size > kMiB) {
    discard(start, size);
  } else {
    memset(start, value, size);
  }
}

}  // namespace

const Range* standin::find_range(const void* address) {
  Lock lock(mutex);
  const auto next = ranges.upper_bound(address);
  if (next == ranges.begin()) return nullptr;
  const Range& range = std::prev(next)->second;
  return address < range.start + range.size ? &range : nullptr;
}

void standin::add_range(const Range& range) {
  Lock lock(mutex);
  ranges[range.start] = range;
}

void standin::remove_range(char* start) {
  Lock lock(mutex);
  ranges.erase(start);
}

size_t standin::used_bytes(int device) {
  return allocated_bytes[device] + (has_context(device) ? kContextBytes : 0);
}

bool standin::take_bytes(int device, size_t size) {
  Lock lock(mutex);
  if (used_bytes(device) + size > gpu().memory) return false;
  allocated_bytes[device] += size;
  return true;
}

void standin::return_bytes(int device, size_t size) {
  Lock lock(mutex);
  allocated_bytes[device] -= size;
}

char* standin::map_pages(void* address, size_t size, int protection) {
  const int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | (address ? MAP_FIXED : 0);
  void* start = mmap(address, size, protection, flags, -1, 0);
  if (start == MAP_FAILED) abort_with("The host cannot map " + std::to_string(size) + " bytes");
  return static_cast<char*>(start);
}

// --- allocations ---------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaMalloc(void** address, size_t size) {
  return allocate(address, size, current_device());
}
SAME_AS(cudaMallocAsync, cudaMalloc)
SAME_AS(cuMemAlloc, cudaMalloc)

EXPORT cudaError_t standin_cudaMallocHost(void** address, size_t size) {
  return allocate(address, size, kPinnedHost);
}
SAME_AS(cudaHostAlloc, cudaMallocHost)

EXPORT cudaError_t standin_cudaFree(char* address) {
  create_context();  // libraries free null for this effect
  if (!address) return cudaSuccess;
  Lock lock(mutex);
  const Range* range = find_range(address);
  if (!range || range->start != address || range->is_virtual) return fail(cudaErrorInvalidValue);
  if (range->device != kPinnedHost) return_bytes(range->device, range->size);
  munmap(address, range->size);
  remove_range(address);
  return cudaSuccess;
}
SAME_AS(cudaFreeAsync, cudaFree)
SAME_AS(cudaFreeHost, cudaFree)
SAME_AS(cuMemFree, cudaFree)

EXPORT cudaError_t standin_cudaHostRegister(char* address, size_t size) {
  add_range({address, size, kPinnedHost});
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaHostUnregister(char* address) {
  if (!find_range(address)) return fail(cudaErrorHostMemoryNotRegistered);
  remove_range(address);
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaMemGetInfo(size_t* free, size_t* total) {
  create_context();
  *total = gpu().memory;
  *free = *total - used_bytes(current_device());
  return cudaSuccess;
}
SAME_AS(cuMemGetInfo, cudaMemGetInfo)

// --- pointers ------------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaHostGetDevicePointer(void** on_device, void* on_host) {
  *on_device = on_host;
  return find_range(on_host) ? cudaSuccess : fail(cudaErrorInvalidValue);
}

EXPORT cudaError_t standin_cudaPointerGetAttributes(cudaPointerAttributes* result, void* address) {
  const Range* range = find_range(address);
  if (!range) {
    *result = {cudaMemoryTypeUnregistered, cudaInvalidDeviceId, nullptr, address};
  } else if (range->device == kPinnedHost) {
    *result = {cudaMemoryTypeHost, current_device(), address, address};
  } else {
    *result = {cudaMemoryTypeDevice, range->device, address, nullptr};
  }
  return cudaSuccess;
}

EXPORT CUresult standin_cuPointerGetAttribute(void* value, CUpointer_attribute name,
                                              void* address) {
  const Range* range = find_range(address);
  if (!range) return CUDA_ERROR_INVALID_VALUE;
  switch (name) {
    case CU_POINTER_ATTRIBUTE_DEVICE_POINTER:
      *static_cast<void**>(value) = address;
      break;
    case CU_POINTER_ATTRIBUTE_RANGE_START_ADDR:
      *static_cast<void**>(value) = range->start;
      break;
    case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL:
      *static_cast<int*>(value) = range->device;
      break;
    case CU_POINTER_ATTRIBUTE_MEMORY_TYPE:
      *static_cast<int*>(value) = is_on_gpu(address) ? CU_MEMORYTYPE_DEVICE : CU_MEMORYTYPE_HOST;
      break;
    default:
      log("stub", "cuPointerGetAttribute of attribute " + std::to_string(name));
  }
  return CUDA_SUCCESS;
}

// --- memory of other processes -------------------------------------------------------------------
// It is not shared: the other process gets zeros of the same size. That is enough for vLLM's custom
// all-reduce, whose values come from values/collectives.py.

EXPORT cudaError_t standin_cudaIpcGetMemHandle(cudaIpcMemHandle_t* handle, void* address) {
  const Range* range = find_range(address);
  // CUDA refuses expandable segments and vLLM's pool too.
  if (!range || range->is_virtual) return fail(cudaErrorInvalidValue);
  *handle = {};
  memcpy(handle, &range->size, sizeof(size_t));
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaIpcOpenMemHandle(void** address, cudaIpcMemHandle_t handle) {
  log("used", "the memory of another process, which is not shared");
  size_t size;
  memcpy(&size, &handle, sizeof(size_t));
  *address = map_pages(nullptr, size, PROT_READ | PROT_WRITE);
  return cudaSuccess;
}

DOES_NOTHING(cudaIpcCloseMemHandle)

// --- copies --------------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaMemcpy(void* to, const void* from, size_t size) {
  count_launch();
  // Host code reads what it has copied from the GPU, even while it is dry.
  if (is_dry() && is_on_gpu(to)) return cudaSuccess;
  standin_enqueue([=] { memmove(to, from, size); });
  return cudaSuccess;
}
SAME_AS(cudaMemcpyAsync, cudaMemcpy)

EXPORT cudaError_t standin_cudaMemcpyPeerAsync(void* to, int /*to_device*/, const void* from,
                                               int /*from_device*/, size_t size) {
  return standin_cudaMemcpy(to, from, size);
}

EXPORT cudaError_t standin_cudaMemcpy2DAsync(char* to, size_t to_pitch, const char* from,
                                             size_t from_pitch, size_t width, size_t height) {
  for (size_t row = 0; row < height; ++row) {
    standin_cudaMemcpy(to + row * to_pitch, from + row * from_pitch, width);
  }
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaMemset(char* start, int value, size_t size) {
  count_launch();
  if (!is_dry()) standin_enqueue([=] { set_bytes(start, value, size); });
  return cudaSuccess;
}
SAME_AS(cudaMemsetAsync, cudaMemset)
