// Error codes and their texts, which the runtime and the driver number equally.
#include <utility>

#include "driver.h"

namespace {

thread_local cudaError_t last_error = cudaSuccess;

}  // namespace

cudaError_t standin::fail(cudaError_t error) {
  last_error = error;
  return error;
}

EXPORT cudaError_t standin_cudaGetLastError() { return std::exchange(last_error, cudaSuccess); }

EXPORT cudaError_t standin_cudaPeekAtLastError() { return last_error; }

EXPORT const char* standin_cudaGetErrorString(cudaError_t error) {
  switch (error) {
    case cudaSuccess:
      return "no error";
    case cudaErrorInvalidValue:
      return "invalid argument";
    case cudaErrorMemoryAllocation:
      return "out of memory";
    case cudaErrorInvalidConfiguration:
      return "invalid configuration argument";
    case cudaErrorNoDevice:
      return "no CUDA-capable device is detected";
    case cudaErrorInvalidDevice:
      return "invalid device ordinal";
    case cudaErrorNotSupported:
      return "operation not supported";
    case cudaErrorStreamCaptureUnsupported:
      return "operation not permitted when stream is capturing";
    default:
      return "unknown error";
  }
}
SAME_AS(cudaGetErrorName, cudaGetErrorString)

EXPORT CUresult standin_cuGetErrorString(CUresult error, const char** text) {
  *text = standin_cudaGetErrorString(static_cast<cudaError_t>(error));
  return CUDA_SUCCESS;
}
SAME_AS(cuGetErrorName, cuGetErrorString)

// PyTorch listens for the driver's explanations of errors, of which there are none here.
DOES_NOTHING(cuLogsRegisterCallback)
DOES_NOTHING(cuLogsUnregisterCallback)
