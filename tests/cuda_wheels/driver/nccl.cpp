// NCCL's functions. Unlike on a GPU, a collective returns only when all ranks have called it.
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstring>
#include <ctime>
#include <utility>
#include <vector>

#include "communicator.h"

namespace {

// The factors of the operations that ncclRedOpCreatePreMulSum has made, which follow NCCL's own.
auto& premultipliers = *new std::vector<float>;

thread_local int group_depth = 0;
thread_local std::vector<Work> postponed_receipts;

// Calls `function` with a value of the type of an element, and one of the type that it adds up in.
template <class Function>
void dispatch(ncclDataType_t type, Function function) {
  switch (type) {
    case ncclInt8:
      return function(int8_t{}, int64_t{});
    case ncclUint8:
      return function(uint8_t{}, int64_t{});
    case ncclInt32:
      return function(int32_t{}, int64_t{});
    case ncclUint32:
      return function(uint32_t{}, int64_t{});
    case ncclInt64:
      return function(int64_t{}, int64_t{});
    case ncclUint64:
      return function(uint64_t{}, uint64_t{});
    case ncclFloat16:
      return function(__half{}, float{});
    case ncclBfloat16:
      return function(__nv_bfloat16{}, float{});
    case ncclFloat32:
      return function(float{}, float{});
    case ncclFloat64:
      return function(double{}, double{});
    default:
      abort_with("NCCL: the stand-in lacks the data type " + std::to_string(type));
  }
}

size_t count_bytes(size_t count, ncclDataType_t type) {
  size_t bytes = 0;
  dispatch(type, [&](auto element, auto) { bytes = count * sizeof(element); });
  return bytes;
}

template <class Total>
Total combine(Total x, Total y, ncclRedOp_t operation) {
  if (operation == ncclProd) return x * y;
  if (operation == ncclMax) return std::max(x, y);
  if (operation == ncclMin) return std::min(x, y);
  return x + y;
}

// Reduces `count` elements of all slots, from the element `first` on.
void reduce(const Communicator& group, void* output, size_t first, size_t count,
            ncclDataType_t type, ncclRedOp_t operation) {
  dispatch(type, [&]<class Element, class Total>(Element, Total) {
    const auto read = [&](int rank, size_t i) {
      return static_cast<Total>(reinterpret_cast<Element*>(group.slot(rank))[first + i]);
    };
    for (size_t i = 0; i < count; ++i) {
      Total total = read(0, i);
      for (int rank = 1; rank < group.size; ++rank) {
        total = combine(total, read(rank, i), operation);
      }
      if (operation == ncclAvg) total /= group.size;
      if (operation >= ncclNumOps) total *= premultipliers[operation - ncclNumOps];
      static_cast<Element*>(output)[i] = static_cast<Element>(total);
    }
  });
}

// Concatenates `bytes` of all slots, from `offset` on.
void gather(const Communicator& group, char* output, size_t offset, size_t bytes) {
  for (int rank = 0; rank < group.size; ++rank) {
    memcpy(output + rank * bytes, group.slot(rank) + offset, bytes);
  }
}

ncclResult_t enqueue_collective(Communicator* group, Signature signature, const void* input,
                                size_t bytes, Work read_slots) {
  if (group->size > 1) log("used", signature.name);
  standin_enqueue([=] { group->exchange(signature, input, bytes, read_slots); });
  return ncclSuccess;
}

}  // namespace

EXPORT ncclResult_t standin_ncclGetVersion(int* version) {
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}

EXPORT const char* standin_ncclGetErrorString() { return "an error of the stand-in's NCCL"; }

EXPORT const char* standin_ncclGetLastError() { return ""; }

// --- communicators -------------------------------------------------------------------------------

// The id is the name of the communicator's file.
EXPORT ncclResult_t standin_ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  snprintf(id->internal, sizeof(id->internal), "%d-%lx-%p", getpid(), time(nullptr), new_handle());
  return ncclSuccess;
}

EXPORT ncclResult_t standin_ncclCommInitRank(Communicator** group, int size, ncclUniqueId id,
                                             int rank) {
  *group = new Communicator(id.internal, size, rank);
  return ncclSuccess;
}
SAME_AS(ncclCommInitRankConfig, ncclCommInitRank)

// Ranks of one color form a communicator, in the order of their keys and then of their ranks.
EXPORT ncclResult_t standin_ncclCommSplit(Communicator* parent, int color, int key,
                                          Communicator** child) {
  struct Request {
    int color;
    int key;
  };
  const Request request = {color, key};
  int size = 0;
  int rank = 0;
  parent->exchange({"ncclCommSplit"}, &request, sizeof(request), [&] {
    for (int other = 0; other < parent->size; ++other) {
      const auto* other_request = reinterpret_cast<Request*>(parent->slot(other));
      if (other_request->color != color) continue;
      ++size;
      if (std::pair(other_request->key, other) < std::pair(key, parent->rank)) ++rank;
    }
  });
  const int split = parent->num_splits++;
  const std::string name = parent->name + "." + std::to_string(split) + "." + std::to_string(color);
  *child = color == NCCL_SPLIT_NOCOLOR ? nullptr : new Communicator(name, size, rank);
  return ncclSuccess;
}

EXPORT ncclResult_t standin_ncclCommCount(Communicator* group, int* size) {
  *size = group->size;
  return ncclSuccess;
}

EXPORT ncclResult_t standin_ncclCommUserRank(Communicator* group, int* rank) {
  *rank = group->rank;
  return ncclSuccess;
}

EXPORT ncclResult_t standin_ncclCommGetAsyncError(Communicator*, ncclResult_t* error) {
  *error = ncclSuccess;
  return ncclSuccess;
}

// A graph may still hold the communicator, and its file is already unlinked.
DOES_NOTHING(ncclCommAbort)
DOES_NOTHING(ncclCommDestroy)
DOES_NOTHING(ncclCommFinalize)

// --- collectives ---------------------------------------------------------------------------------

EXPORT ncclResult_t standin_ncclRedOpCreatePreMulSum(int* operation, void* factor,
                                                     ncclDataType_t type) {
  *operation = ncclNumOps + premultipliers.size();
  dispatch(type, [&]<class Element>(Element, auto) {
    premultipliers.push_back(static_cast<float>(*static_cast<Element*>(factor)));
  });
  return ncclSuccess;
}

DOES_NOTHING(ncclRedOpDestroy)

EXPORT ncclResult_t standin_ncclAllReduce(const void* input, void* output, size_t count,
                                          ncclDataType_t type, ncclRedOp_t operation,
                                          Communicator* group) {
  const size_t bytes = count_bytes(count, type);
  return enqueue_collective(group, {"ncclAllReduce", count, type}, input, bytes, [=] {
    reduce(*group, output, 0, count, type, operation);
  });
}

EXPORT ncclResult_t standin_ncclReduce(const void* input, void* output, size_t count,
                                       ncclDataType_t type, ncclRedOp_t operation, int root,
                                       Communicator* group) {
  const size_t bytes = count_bytes(count, type);
  return enqueue_collective(group, {"ncclReduce", count, type, root}, input, bytes, [=] {
    if (group->rank == root) reduce(*group, output, 0, count, type, operation);
  });
}

EXPORT ncclResult_t standin_ncclReduceScatter(const void* input, void* output, size_t count,
                                              ncclDataType_t type, ncclRedOp_t operation,
                                              Communicator* group) {
  const size_t bytes = count_bytes(count * group->size, type);
  return enqueue_collective(group, {"ncclReduceScatter", count, type}, input, bytes, [=] {
    reduce(*group, output, count * group->rank, count, type, operation);
  });
}

EXPORT ncclResult_t standin_ncclAllGather(const void* input, char* output, size_t count,
                                          ncclDataType_t type, Communicator* group) {
  const size_t bytes = count_bytes(count, type);
  return enqueue_collective(group, {"ncclAllGather", count, type}, input, bytes, [=] {
    gather(*group, output, 0, bytes);
  });
}

EXPORT ncclResult_t standin_ncclAlltoAll(const void* input, char* output, size_t count,
                                         ncclDataType_t type, Communicator* group) {
  const size_t bytes = count_bytes(count, type);
  return enqueue_collective(group, {"ncclAlltoAll", count, type}, input, bytes * group->size, [=] {
    gather(*group, output, group->rank * bytes, bytes);
  });
}

EXPORT ncclResult_t standin_ncclBroadcast(const void* input, void* output, size_t count,
                                          ncclDataType_t type, int root, Communicator* group) {
  const size_t bytes = count_bytes(count, type);
  const size_t sent_bytes = group->rank == root ? bytes : 0;
  return enqueue_collective(group, {"ncclBroadcast", count, type, root}, input, sent_bytes, [=] {
    memcpy(output, group->slot(root), bytes);
  });
}

EXPORT ncclResult_t standin_ncclBcast(void* data, size_t count, ncclDataType_t type, int root,
                                      Communicator* group) {
  return standin_ncclBroadcast(data, data, count, type, root, group);
}

// --- messages between two ranks ------------------------------------------------------------------

EXPORT ncclResult_t standin_ncclGroupStart() {
  ++group_depth;
  return ncclSuccess;
}

EXPORT ncclResult_t standin_ncclGroupEnd() {
  if (--group_depth > 0) return ncclSuccess;
  for (const Work& receipt : std::exchange(postponed_receipts, {})) standin_enqueue(receipt);
  return ncclSuccess;
}

EXPORT ncclResult_t standin_ncclSend(const void* data, size_t count, ncclDataType_t type, int peer,
                                     Communicator* group) {
  log("used", "ncclSend");
  standin_enqueue([=] { group->send(data, count_bytes(count, type), peer); });
  return ncclSuccess;
}

// Between ncclGroupStart and ncclGroupEnd, two ranks may both receive before they send.
EXPORT ncclResult_t standin_ncclRecv(void* data, size_t count, ncclDataType_t type, int peer,
                                     Communicator* group) {
  standin_ncclGroupStart();
  postponed_receipts.push_back([=] { group->receive(data, count_bytes(count, type), peer); });
  return standin_ncclGroupEnd();
}
