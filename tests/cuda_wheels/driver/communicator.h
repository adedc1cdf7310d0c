// The ranks of an NCCL communicator, which exchange data through a file that all of them map.
#pragma once

#include <nccl.h>

#include <atomic>

#include "driver.h"

namespace standin {

// What the ranks of a collective must agree on.
struct Signature {
  char name[32];
  size_t count;
  ncclDataType_t type;
  int root;

  bool operator==(const Signature&) const = default;
};

class Communicator {
 public:
  // Returns when all ranks have joined.
  Communicator(std::string name, int size, int rank);

  // Puts `bytes` of `input` into this rank's slot, and calls `read_slots` once all ranks have done
  // so. Ranks that disagree on the collective abort, where GPUs would hang or corrupt data.
  void exchange(const Signature& signature, const void* input, size_t bytes,
                const Work& read_slots);
  char* slot(int of_rank) const;

  // Sending does not wait for the receiver.
  void send(const void* data, size_t bytes, int peer);
  void receive(void* data, size_t bytes, int peer);

  const std::string name;
  const int size;
  const int rank;
  int num_splits = 0;

 private:
  // The start of the file. One slot for each rank follows.
  struct Header {
    std::atomic<size_t> arrivals;
    Signature signatures[kMaxGpus];
  };

  void barrier(const std::string& purpose);
  std::string message_path(int sender, int receiver, size_t number) const;

  Header* header_;
  size_t expected_arrivals_ = 0;
  size_t num_sent_[kMaxGpus] = {};
  size_t num_received_[kMaxGpus] = {};
};

}  // namespace standin
