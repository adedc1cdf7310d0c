// How libraries find the driver and its functions.
#include <dlfcn.h>

#include <cstring>

#include "driver.h"

namespace {

// From this version on, the name cuGetProcAddress means the function with a status.
constexpr int kVersionWithStatus = 12000;

void* find_driver_function(const char* name) {
  static void* driver = dlopen("libcuda.so.1", RTLD_NOW);
  return *name ? dlsym(driver, name) : nullptr;
}

}  // namespace

DOES_NOTHING(cuInit)

EXPORT CUresult standin_cuDriverGetVersion(int* version) {
  *version = kCudaVersion;
  return CUDA_SUCCESS;
}
SAME_AS(cudaDriverGetVersion, cuDriverGetVersion)
SAME_AS(cudaRuntimeGetVersion, cuDriverGetVersion)

EXPORT CUresult standin_cuGetProcAddress(const char* name, void** function) {
  *function = find_driver_function(name);
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuGetProcAddress_v2(const char* name, void** function, int version,
                                            cuuint64_t /*flags*/,
                                            CUdriverProcAddressQueryResult* status) {
  if (version >= kVersionWithStatus && strcmp(name, "cuGetProcAddress") == 0) {
    name = "cuGetProcAddress_v2";
  }
  *function = find_driver_function(name);
  if (status) {
    *status = *function ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
  }
  return CUDA_SUCCESS;
}
SAME_AS(cudaGetDriverEntryPointByVersion, cuGetProcAddress_v2)

EXPORT CUresult standin_cudaGetDriverEntryPoint(const char* name, void** function, cuuint64_t flags,
                                                CUdriverProcAddressQueryResult* status) {
  return standin_cuGetProcAddress_v2(name, function, kCudaVersion, flags, status);
}

// A statically linked runtime asks for these undocumented tables, and finds no GPU without them.
EXPORT CUresult standin_cuGetExportTable() {
  log("refused", "cuGetExportTable");
  return CUDA_ERROR_NOT_SUPPORTED;
}
