// A stand-in for CUDA's runtime and driver, NVML, cuBLAS and NCCL, in which a GPU's memory is host
// memory. Precompiled kernels do nothing, and Triton's kernels run as C.
//
// build.py exports each function `standin_NAME` as NAME, NAME_v2 and so on, from libraries with
// NVIDIA's file names. A function may leave out its last parameters, as x86-64 allows.
//
// Global containers are allocated and never freed, since libraries call CUDA while the process
// exits. build.py compiles all files as one, so their private names must differ.
#pragma once

#include <cuda.h>
#include <driver_types.h>

#include <mutex>
#include <string>

#include "standin.h"

#define EXPORT extern "C"

// For a function whose effect cannot be seen here. All five libraries report success as 0.
#define DOES_NOTHING(name) \
  EXPORT int standin_##name() { return 0; }

// For a function that does what another one does, with the same first parameters.
#define SAME_AS(name, other) \
  EXPORT decltype(standin_##other) standin_##name __attribute__((alias("standin_" #other)));

namespace standin {

using Work = std::function<void()>;
using Lock = std::lock_guard<std::recursive_mutex>;

constexpr size_t kKiB = 1 << 10;
constexpr size_t kMiB = 1 << 20;
constexpr int kCudaVersion = 13000;
constexpr int kMaxGpus = 8;

// Guards all global containers.
inline std::recursive_mutex mutex;

// --- log.cpp -------------------------------------------------------------------------------------

std::string environment(const char* name, const std::string& otherwise);
std::string folder();
void log(const char* kind, const std::string& text);
// For a fault that ends the process: writes to stderr too.
void report_error(const std::string& text);
[[noreturn]] void abort_with(const std::string& text);

// --- errors.cpp ----------------------------------------------------------------------------------

// Returns `error`, and keeps it for cudaGetLastError.
cudaError_t fail(cudaError_t error);

// --- devices.cpp ---------------------------------------------------------------------------------

struct Gpu {
  const char* key;  // the value of STANDIN_GPU
  const char* name;
  int major;
  int minor;
  int multiprocessors;
  int max_shared_memory;  // bytes for one block
  int l2_cache;           // bytes
  size_t memory;          // bytes
};

constexpr int kMaxThreadsPerBlock = 1024;
constexpr int kMaxGridHeight = 65535;
constexpr int kDefaultSharedMemory = 48 * kKiB;

const Gpu& gpu();
int count_physical_gpus();
int current_device();
bool has_context(int device);
// The runtime does so in the first call that needs a context.
void create_context();

// --- memory.cpp ----------------------------------------------------------------------------------

constexpr int kPinnedHost = -1;

struct Range {
  char* start;
  size_t size;
  int device;  // or kPinnedHost
  bool is_virtual = false;
};

// Returns the range of GPU memory or of pinned memory that holds `address`, or null.
const Range* find_range(const void* address);
void add_range(const Range& range);
void remove_range(char* start);

size_t used_bytes(int device);
// Returns false if the GPU is too full.
bool take_bytes(int device, size_t size);
void return_bytes(int device, size_t size);

// Maps pages that take host memory only once they are written, at `address` unless that is null.
char* map_pages(void* address, size_t size, int protection);

// --- streams.cpp ---------------------------------------------------------------------------------

// Returns a new value for an opaque handle that nothing dereferences.
void* new_handle();

// --- launches.cpp --------------------------------------------------------------------------------

void count_launch();
bool is_dry();
bool can_launch(dim3 grid, dim3 block, size_t shared_memory);

}  // namespace standin

using namespace standin;
