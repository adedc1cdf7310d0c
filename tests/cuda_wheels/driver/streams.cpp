// Streams, events and graphs. All work is done at once, so there is nothing to wait for. During a
// capture, the work of all streams goes into the graph instead.
#include <atomic>
#include <set>
#include <utility>
#include <vector>

#include "driver.h"

namespace {

using Graph = std::vector<Work>;

// A long time makes autotuners repeat a kernel only a few times.
constexpr float kElapsedMilliseconds = 200;
constexpr int kHighestPriority = -5;

Graph* captured_graph = nullptr;
unsigned long long capture_id = 0;
auto& captured_streams = *new std::set<cudaStream_t>;
auto& captured_events = *new std::set<cudaEvent_t>;

bool is_captured(cudaStream_t stream) {
  Lock lock(mutex);
  return captured_streams.count(stream);
}

}  // namespace

void* standin::new_handle() {
  // Small values are special streams, and PyTorch keeps flags in the low bits of a stream.
  constexpr uintptr_t kFirst = 0x1000;
  constexpr uintptr_t kAlignment = 64;
  static std::atomic<uintptr_t> last = kFirst;
  return reinterpret_cast<void*>(last += kAlignment);
}

void standin_enqueue(Work work) {
  if (captured_graph) {
    captured_graph->push_back(std::move(work));
  } else {
    work();
  }
}

EXPORT void standin_record(void (*work)()) { captured_graph->push_back(work); }

EXPORT int standin_is_capturing() { return captured_graph != nullptr; }

// --- streams -------------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaStreamCreate(void** stream) {
  *stream = new_handle();
  return cudaSuccess;
}
SAME_AS(cudaStreamCreateWithFlags, cudaStreamCreate)
SAME_AS(cudaStreamCreateWithPriority, cudaStreamCreate)
SAME_AS(cuStreamCreate, cudaStreamCreate)

DOES_NOTHING(cudaStreamDestroy)

EXPORT cudaError_t standin_cudaDeviceGetStreamPriorityRange(int* lowest, int* highest) {
  *lowest = 0;
  *highest = kHighestPriority;
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaStreamGetPriority(cudaStream_t, int* priority) {
  *priority = 0;
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaStreamSynchronize(cudaStream_t stream) {
  return is_captured(stream) ? fail(cudaErrorStreamCaptureUnsupported) : cudaSuccess;
}
SAME_AS(cudaStreamQuery, cudaStreamSynchronize)

EXPORT cudaError_t standin_cudaDeviceSynchronize() {
  create_context();
  return captured_graph ? fail(cudaErrorStreamCaptureUnsupported) : cudaSuccess;
}

EXPORT cudaError_t standin_cudaLaunchHostFunc(cudaStream_t, cudaHostFn_t function, void* data) {
  standin_enqueue([=] { function(data); });
  return cudaSuccess;
}

// --- events --------------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaEventCreate(void** event) {
  *event = new_handle();
  return cudaSuccess;
}
SAME_AS(cudaEventCreateWithFlags, cudaEventCreate)

DOES_NOTHING(cudaEventDestroy)
DOES_NOTHING(cudaEventQuery)
DOES_NOTHING(cudaEventSynchronize)

EXPORT cudaError_t standin_cudaEventElapsedTime(float* milliseconds) {
  *milliseconds = kElapsedMilliseconds;
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  Lock lock(mutex);
  if (is_captured(stream)) {
    captured_events.insert(event);
  } else {
    captured_events.erase(event);
  }
  return cudaSuccess;
}
SAME_AS(cudaEventRecordWithFlags, cudaEventRecord)

// A stream joins a capture by waiting for one of its events.
EXPORT cudaError_t standin_cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event) {
  Lock lock(mutex);
  if (captured_events.count(event)) captured_streams.insert(stream);
  return cudaSuccess;
}

// --- captures ------------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaStreamBeginCapture(cudaStream_t stream) {
  Lock lock(mutex);
  const bool is_default_stream = stream == nullptr;
  if (captured_graph || is_default_stream) return fail(cudaErrorStreamCaptureUnsupported);
  captured_graph = new Graph;
  captured_streams.insert(stream);
  ++capture_id;
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaStreamEndCapture(cudaStream_t, Graph** graph) {
  Lock lock(mutex);
  *graph = std::exchange(captured_graph, nullptr);
  captured_streams.clear();
  captured_events.clear();
  log("used", "a captured graph");
  return cudaSuccess;
}

EXPORT cudaError_t standin_cudaStreamIsCapturing(cudaStream_t stream,
                                                 cudaStreamCaptureStatus* status) {
  *status = is_captured(stream) ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}
SAME_AS(cuStreamIsCapturing, cudaStreamIsCapturing)

EXPORT cudaError_t standin_cudaStreamGetCaptureInfo(cudaStream_t stream,
                                                    cudaStreamCaptureStatus* status,
                                                    unsigned long long* id, Graph** graph,
                                                    void** dependencies, void** edges,
                                                    size_t* num_dependencies) {
  if (id) *id = capture_id;
  if (graph) *graph = captured_graph;
  if (dependencies) *dependencies = nullptr;
  if (edges) *edges = nullptr;
  if (num_dependencies) *num_dependencies = 0;
  return standin_cudaStreamIsCapturing(stream, status);
}

DOES_NOTHING(cudaThreadExchangeStreamCaptureMode)

// --- graphs --------------------------------------------------------------------------------------

EXPORT cudaError_t standin_cudaGraphGetNodes(Graph* graph, void* /*nodes*/, size_t* num_nodes) {
  *num_nodes = graph->size();
  return cudaSuccess;
}

// A graph is its own executable, so it must outlive cudaGraphDestroy.
EXPORT cudaError_t standin_cudaGraphInstantiate(Graph** executable, Graph* graph) {
  *executable = graph;
  return cudaSuccess;
}
SAME_AS(cudaGraphInstantiateWithFlags, cudaGraphInstantiate)

DOES_NOTHING(cudaGraphDestroy)
DOES_NOTHING(cudaGraphExecDestroy)

EXPORT cudaError_t standin_cudaGraphLaunch(Graph* graph) {
  if (is_dry()) return cudaSuccess;
  if (!standin_lazy(-1)) log("used", "a replayed graph");
  for (const Work& work : *graph) work();
  return cudaSuccess;
}
