// NVML, which lists the physical GPUs whatever CUDA_VISIBLE_DEVICES says. No wheel has its header.
#include <cstdio>
#include <cstring>

#include "driver.h"

namespace {

enum NvmlResult {
  kNvmlSuccess = 0,
  kNvmlInvalidArgument = 2,
  kNvmlNotSupported = 3,
  kNvmlNotFound = 6,
};

constexpr int kPeerAccessWorks = 0;
constexpr char kUuidPrefix[] = "GPU-00000000-0000-0000-0000-";

// The physical index plus one, so that no handle is null.
using NvmlDevice = uintptr_t;

struct NvmlMemory {
  unsigned long long total;
  unsigned long long free;
  unsigned long long used;
};

// What all versions of nvmlGpuFabricInfoV_t begin with.
struct NvmlFabric {
  unsigned version;
  unsigned char cluster_uuid[16];
  int status;
  unsigned clique;
  unsigned char state;  // 0: not supported
};

int physical_index(NvmlDevice device) { return device - 1; }

int parse_hexadecimal(const char* text) { return strtol(text, nullptr, 16); }

}  // namespace

// build.py sends here each function of NVML that the stand-in lacks. Callers expect this answer,
// since many GPUs give it.
EXPORT NvmlResult standin_missing_nvml_function(const char* name) {
  log("stub", name);
  return kNvmlNotSupported;
}

DOES_NOTHING(nvmlInit)
DOES_NOTHING(nvmlInitWithFlags)
DOES_NOTHING(nvmlShutdown)

EXPORT const char* standin_nvmlErrorString() { return "an error of the stand-in's NVML"; }

EXPORT NvmlResult standin_nvmlSystemGetDriverVersion(char* version, unsigned size) {
  snprintf(version, size, "580.95.05");
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlSystemGetCudaDriverVersion(int* version) {
  *version = kCudaVersion;
  return kNvmlSuccess;
}

// --- finding a GPU -------------------------------------------------------------------------------

EXPORT NvmlResult standin_nvmlDeviceGetCount(int* count) {
  *count = count_physical_gpus();
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlDeviceGetHandleByIndex(int index, NvmlDevice* device) {
  if (index < 0 || index >= count_physical_gpus()) return kNvmlInvalidArgument;
  *device = index + 1;
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlDeviceGetHandleByUUID(const char* uuid, NvmlDevice* device) {
  if (!std::string_view(uuid).starts_with(kUuidPrefix)) return kNvmlNotFound;
  return standin_nvmlDeviceGetHandleByIndex(parse_hexadecimal(uuid + strlen(kUuidPrefix)), device);
}

EXPORT NvmlResult standin_nvmlDeviceGetHandleByPciBusId(const char* id, NvmlDevice* device) {
  const char* end_of_domain = strchr(id, ':');
  if (!end_of_domain) return kNvmlInvalidArgument;
  return standin_nvmlDeviceGetHandleByIndex(parse_hexadecimal(end_of_domain + 1), device);
}

// --- properties ----------------------------------------------------------------------------------

EXPORT NvmlResult standin_nvmlDeviceGetIndex(NvmlDevice device, int* index) {
  *index = physical_index(device);
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlDeviceGetName(NvmlDevice, char* name, unsigned size) {
  snprintf(name, size, "%s", gpu().name);
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlDeviceGetUUID(NvmlDevice device, char* uuid, unsigned size) {
  snprintf(uuid, size, "%s%012x", kUuidPrefix, physical_index(device));
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlDeviceGetCudaComputeCapability(NvmlDevice, int* major, int* minor) {
  *major = gpu().major;
  *minor = gpu().minor;
  return kNvmlSuccess;
}

// A process knows only its own memory, so it reports that of its current device for every GPU.
EXPORT NvmlResult standin_nvmlDeviceGetMemoryInfo(NvmlDevice, NvmlMemory* memory) {
  memory->total = gpu().memory;
  memory->used = used_bytes(current_device());
  memory->free = memory->total - memory->used;
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlDeviceGetComputeRunningProcesses(NvmlDevice, unsigned* count) {
  *count = 0;
  return kNvmlSuccess;
}

// All GPUs are connected by NVLink, within one machine.
EXPORT NvmlResult standin_nvmlDeviceGetP2PStatus(NvmlDevice, NvmlDevice, int /*capability*/,
                                                 int* status) {
  *status = kPeerAccessWorks;
  return kNvmlSuccess;
}

EXPORT NvmlResult standin_nvmlDeviceGetGpuFabricInfoV(NvmlDevice, NvmlFabric* fabric) {
  *fabric = {.version = fabric->version};
  return kNvmlSuccess;
}
