// Addresses that are reserved first and given memory later, as for PyTorch's expandable segments
// and vLLM's sleep. An access to an address without memory is a segmentation fault.
#include <signal.h>
#include <sys/mman.h>

#include <map>
#include <set>

#include "driver.h"

namespace {

constexpr size_t kGranularity = 2 * kMiB;

// Physical memory, which stays in use until it is both released and unmapped.
struct Allocation {
  size_t size;
  int device;
  int references = 1;
};

struct Mapping {
  size_t size;
  Allocation* allocation;
};

auto& unreleased = *new std::set<Allocation*>;
auto& mappings = *new std::map<char*, Mapping>;
auto& unmapped_sizes = *new std::map<char*, size_t>;  // of former mappings, by their starts
struct sigaction previous_action;

void drop_reference(Allocation* allocation) {
  if (--allocation->references == 0) return_bytes(allocation->device, allocation->size);
}

CUresult reject(const char* reason) {
  log("error", reason);
  return CUDA_ERROR_INVALID_VALUE;
}

void forget_unmapped(char* start, size_t size) {
  unmapped_sizes.erase(unmapped_sizes.lower_bound(start), unmapped_sizes.lower_bound(start + size));
}

bool was_unmapped(char* address) {
  Lock lock(mutex);
  const auto next = unmapped_sizes.upper_bound(address);
  if (next == unmapped_sizes.begin()) return false;
  const auto [start, size] = *std::prev(next);
  return address < start + size;
}

// It may lock and allocate: the fault that it explains arises in a kernel or a copy, not in malloc.
void explain_fault(int signal, siginfo_t* info, void* /*context*/) {
  const bool is_access = info->si_code > 0;  // not sent by kill or raise
  if (is_access && was_unmapped(static_cast<char*>(info->si_addr))) {
    report_error("GPU memory was accessed while it is unmapped, as it is while vLLM sleeps");
  }
  // After the return, an access is repeated and faults into the previous handler.
  sigaction(signal, &previous_action, nullptr);
  if (!is_access) raise(signal);
}

// This is repeated, because TVM's FFI takes the signal when vLLM imports it. The handler that
// follows stays the first one, Python's faulthandler.
void install_fault_handler() {
  static std::once_flag once;
  std::call_once(once, [] { sigaction(SIGSEGV, nullptr, &previous_action); });
  struct sigaction action = {};
  action.sa_sigaction = explain_fault;
  action.sa_flags = SA_SIGINFO | SA_ONSTACK;
  sigaction(SIGSEGV, &action, nullptr);
}

}  // namespace

EXPORT CUresult standin_cuMemGetAllocationGranularity(size_t* granularity) {
  *granularity = kGranularity;
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuMemAddressReserve(char** address, size_t size) {
  char* start = map_pages(nullptr, size + kGranularity, PROT_NONE);
  const size_t padding = -reinterpret_cast<uintptr_t>(start) % kGranularity;
  *address = start + padding;
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuMemAddressFree(char* address, size_t size) {
  Lock lock(mutex);
  forget_unmapped(address, size);
  return munmap(address, size) == 0 ? CUDA_SUCCESS : CUDA_ERROR_INVALID_VALUE;
}

EXPORT CUresult standin_cuMemCreate(Allocation** allocation, size_t size,
                                    const CUmemAllocationProp* properties) {
  // So answers a machine without an IMEX channel, which only multi-node NVLink has.
  if (properties->requestedHandleTypes & CU_MEM_HANDLE_TYPE_FABRIC) return CUDA_ERROR_NOT_PERMITTED;
  if (size % kGranularity) return CUDA_ERROR_INVALID_VALUE;
  const int device = properties->location.id;
  Lock lock(mutex);
  if (!take_bytes(device, size)) return CUDA_ERROR_OUT_OF_MEMORY;
  // It is never deleted, so that a stale handle cannot equal a new one.
  *allocation = new Allocation{size, device};
  unreleased.insert(*allocation);
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuMemRelease(Allocation* allocation) {
  Lock lock(mutex);
  if (!unreleased.erase(allocation)) return reject("cuMemRelease of a released handle");
  drop_reference(allocation);
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuMemMap(char* address, size_t size, size_t /*offset*/,
                                 Allocation* allocation) {
  Lock lock(mutex);
  if (find_range(address)) return reject("cuMemMap of mapped memory");
  if (!unreleased.count(allocation)) return reject("cuMemMap of a released handle");
  ++allocation->references;
  mappings[address] = {size, allocation};
  add_range({address, size, allocation->device, /*is_virtual=*/true});
  forget_unmapped(address, size);
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuMemSetAccess(char* address, size_t size) {
  const bool has_failed = mprotect(address, size, PROT_READ | PROT_WRITE) != 0;
  return has_failed ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

EXPORT CUresult standin_cuMemUnmap(char* address, size_t size) {
  // Installed this late, the handler runs before Python's faulthandler.
  install_fault_handler();

  Lock lock(mutex);
  auto entry = mappings.find(address);
  if (entry == mappings.end()) return reject("cuMemUnmap of unmapped memory");
  while (entry != mappings.end() && entry->first < address + size) {
    const auto [start, mapping] = *entry;
    drop_reference(mapping.allocation);
    remove_range(start);
    unmapped_sizes[start] = mapping.size;
    entry = mappings.erase(entry);
  }
  map_pages(address, size, PROT_NONE);  // the contents are lost, as on a GPU
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuMemExportToShareableHandle() {
  log("refused", "cuMemExportToShareableHandle");
  return CUDA_ERROR_NOT_SUPPORTED;
}
