// cuBLAS and cuBLASLt. PyTorch checks the arguments of a product, and values/aten.cpp computes it.
#include <cublasLt.h>

#include "driver.h"

// build.py sends here each function that multiplies.
EXPORT cublasStatus_t standin_product(const char* name) {
  count_launch();
  if (!is_dry()) log("no-values", name);
  return CUBLAS_STATUS_SUCCESS;
}

EXPORT cublasStatus_t standin_cublasCreate(void** handle) {
  *handle = new_handle();
  return CUBLAS_STATUS_SUCCESS;
}
SAME_AS(cublasLtCreate, cublasCreate)
SAME_AS(cublasLtMatmulDescCreate, cublasCreate)
SAME_AS(cublasLtMatmulPreferenceCreate, cublasCreate)
SAME_AS(cublasLtMatrixLayoutCreate, cublasCreate)

DOES_NOTHING(cublasDestroy)
DOES_NOTHING(cublasSetMathMode)
DOES_NOTHING(cublasSetPointerMode)
DOES_NOTHING(cublasSetStream)
DOES_NOTHING(cublasSetWorkspace)
DOES_NOTHING(cublasLtDestroy)
DOES_NOTHING(cublasLtMatmulDescDestroy)
DOES_NOTHING(cublasLtMatmulDescSetAttribute)
DOES_NOTHING(cublasLtMatmulPreferenceDestroy)
DOES_NOTHING(cublasLtMatmulPreferenceSetAttribute)
DOES_NOTHING(cublasLtMatrixLayoutDestroy)
DOES_NOTHING(cublasLtMatrixLayoutSetAttribute)

EXPORT cublasStatus_t standin_cublasGetMathMode(cublasHandle_t, cublasMath_t* mode) {
  *mode = CUBLAS_DEFAULT_MATH;
  return CUBLAS_STATUS_SUCCESS;
}

EXPORT cublasStatus_t standin_cublasGetPointerMode(cublasHandle_t, cublasPointerMode_t* mode) {
  *mode = CUBLAS_POINTER_MODE_HOST;
  return CUBLAS_STATUS_SUCCESS;
}

EXPORT cublasStatus_t standin_cublasGetVersion(cublasHandle_t, int* version) {
  *version = CUBLAS_VERSION;
  return CUBLAS_STATUS_SUCCESS;
}

EXPORT size_t standin_cublasLtGetVersion() { return CUBLAS_VERSION; }

EXPORT cublasStatus_t standin_cublasLtMatmulAlgoGetHeuristic(
    cublasLtHandle_t, cublasLtMatmulDesc_t, cublasLtMatrixLayout_t /*a*/,
    cublasLtMatrixLayout_t /*b*/, cublasLtMatrixLayout_t /*c*/, cublasLtMatrixLayout_t /*d*/,
    cublasLtMatmulPreference_t, int /*max_results*/, cublasLtMatmulHeuristicResult_t* results,
    int* num_results) {
  results[0] = {};
  *num_results = 1;
  return CUBLAS_STATUS_SUCCESS;
}
