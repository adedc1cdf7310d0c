// Kernels that are compiled at run time. For each of Triton's, STANDIN_DIR/kernels has
//
//   HASH.ttir    its intermediate code, which Python stores when Triton loads the kernel
//   HASH.sizes   one digit for each parameter: its bytes
//   HASH.so      its translation, which the command STANDIN_TRANSLATE makes at the first run
#include <dlfcn.h>
#include <elf.h>
#include <unistd.h>

#include <cstring>
#include <fstream>
#include <set>
#include <sstream>
#include <vector>

#include "driver.h"

namespace {

// Runs all programs of a grid. Each parameter is in the low bytes of its element.
using Translation = void (*)(const uint64_t* parameters, int x, int y, int z);

struct Module {
  size_t hash;
};

struct Function {
  std::string name;
  std::string stem;   // the path of its files, without a suffix
  std::string sizes;  // empty if the kernel is not Triton's
  std::once_flag is_loaded;
  Translation translation = nullptr;
};

auto& skipped_prefixes = *new std::set<std::string>;

std::string read_file(const std::string& path) {
  std::stringstream contents;
  contents << std::ifstream(path).rdbuf();
  return contents.str();
}

bool is_skipped(const Function& function) {
  if (!standin_lazy(-1)) return false;
  Lock lock(mutex);
  for (const std::string& prefix : skipped_prefixes) {
    if (function.name.starts_with(prefix)) return true;
  }
  return false;
}

Translation translate(const std::string& stem) {
  const std::string path = stem + ".so";
  if (access(path.c_str(), R_OK) != 0) {
    const std::string command = environment("STANDIN_TRANSLATE", "false") + " '" + stem + "'";
    if (system(command.c_str()) != 0) return nullptr;
  }
  void* library = dlopen(path.c_str(), RTLD_NOW);
  return library ? reinterpret_cast<Translation>(dlsym(library, "run")) : nullptr;
}

void load_translation(Function& function) {
  function.translation = translate(function.stem);
  if (function.translation) {
    log("triton", function.name);
  } else {
    log("untranslated", function.name + " " + function.stem);
  }
}

void run(Function& function, const std::vector<uint64_t>& parameters, dim3 grid) {
  if (is_skipped(function)) return;
  std::call_once(function.is_loaded, [&] { load_translation(function); });
  if (function.translation) function.translation(parameters.data(), grid.x, grid.y, grid.z);
}

// A graph is replayed when the caller's parameters are gone.
std::vector<uint64_t> copy_parameters(const Function& function, void** parameters) {
  std::vector<uint64_t> values(function.sizes.size());
  for (size_t i = 0; i < values.size(); ++i) {
    const size_t size = function.sizes[i] - '0';
    memcpy(&values[i], parameters[i], size);
  }
  return values;
}

}  // namespace

EXPORT void standin_skip_when_lazy(const char* kernel_name_prefix) {
  Lock lock(mutex);
  skipped_prefixes.insert(kernel_name_prefix);
}

// CUDA passes an image without its size, so this is FNV-1a of all before the table of sections.
EXPORT size_t standin_hash(const unsigned char* image) {
  constexpr size_t kOffsetBasis = 14695981039346656037u;
  constexpr size_t kPrime = 1099511628211u;
  if (memcmp(image, ELFMAG, SELFMAG) != 0) return 0;
  const size_t size = reinterpret_cast<const Elf64_Ehdr*>(image)->e_shoff;
  size_t hash = kOffsetBasis;
  for (size_t i = 0; i < size; ++i) hash = (hash ^ image[i]) * kPrime;
  return hash;
}

EXPORT CUresult standin_cuModuleLoadData(Module** module, const void* image) {
  *module = new Module{standin_hash(static_cast<const unsigned char*>(image))};
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuModuleLoad(Module** module, const char* path) {
  const std::string image = read_file(path);
  if (image.empty()) return CUDA_ERROR_FILE_NOT_FOUND;
  return standin_cuModuleLoadData(module, image.data());
}

// A graph may still hold the module's functions.
DOES_NOTHING(cuModuleUnload)

EXPORT CUresult standin_cuModuleGetFunction(Function** function, Module* module, const char* name) {
  const std::string stem = folder() + "/kernels/" + std::to_string(module->hash);
  *function = new Function{name, stem, read_file(stem + ".sizes")};
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuLaunchKernel(Function* function, unsigned grid_x, unsigned grid_y,
                                       unsigned grid_z, unsigned block_x, unsigned block_y,
                                       unsigned block_z, unsigned shared_memory, CUstream,
                                       void** parameters) {
  count_launch();
  const dim3 grid(grid_x, grid_y, grid_z);
  const dim3 block(block_x, block_y, block_z);
  if (!can_launch(grid, block, shared_memory)) return CUDA_ERROR_INVALID_VALUE;
  if (is_dry()) return CUDA_SUCCESS;
  if (function->sizes.empty()) {
    log("no-values", function->name);
    return CUDA_SUCCESS;
  }
  const std::vector<uint64_t> values = copy_parameters(*function, parameters);
  standin_enqueue([=] { run(*function, values, grid); });
  return CUDA_SUCCESS;
}

EXPORT CUresult standin_cuLaunchKernelEx(const CUlaunchConfig* config, Function* function,
                                         void** parameters) {
  return standin_cuLaunchKernel(function, config->gridDimX, config->gridDimY, config->gridDimZ,
                                config->blockDimX, config->blockDimY, config->blockDimZ,
                                config->sharedMemBytes, config->hStream, parameters);
}
