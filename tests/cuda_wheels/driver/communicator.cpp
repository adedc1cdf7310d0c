#include "communicator.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <thread>

namespace {

constexpr size_t kHeaderBytes = 4 * kKiB;
constexpr size_t kSlotBytes = 2048 * kMiB;  // the file is sparse
constexpr std::chrono::minutes kTimeout(20);
constexpr std::chrono::microseconds kFirstPause(50);
constexpr std::chrono::microseconds kLongestPause(4000);

// The pauses grow, since the rank that is awaited may need this processor for minutes.
void wait_until(const std::function<bool()>& is_done, int rank, const std::string& purpose) {
  const auto deadline = std::chrono::steady_clock::now() + kTimeout;
  auto pause = kFirstPause;
  while (!is_done()) {
    if (std::chrono::steady_clock::now() > deadline) {
      abort_with("NCCL: rank " + std::to_string(rank) + " has waited " +
                 std::to_string(kTimeout.count()) + " minutes for another rank in " + purpose);
    }
    std::this_thread::sleep_for(pause);
    pause = std::min(2 * pause, kLongestPause);
  }
}

void* map_shared_file(const std::string& path, size_t bytes) {
  const int file = open(path.c_str(), O_RDWR | O_CREAT, 0600);
  if (file < 0 || ftruncate(file, bytes) != 0) abort_with("NCCL: cannot create " + path);
  void* memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (memory == MAP_FAILED) abort_with("NCCL: cannot map " + path);
  close(file);
  return memory;
}

std::string describe(const Signature& signature) {
  return std::string(signature.name) + "(count=" + std::to_string(signature.count) +
         ", type=" + std::to_string(signature.type) + ", root=" + std::to_string(signature.root) +
         ")";
}

}  // namespace

Communicator::Communicator(std::string name, int size, int rank)
    : name(name), size(size), rank(rank) {
  static_assert(sizeof(Header) <= kHeaderBytes);
  const std::string path = folder() + "/nccl-" + name;
  header_ = static_cast<Header*>(map_shared_file(path, kHeaderBytes + size * kSlotBytes));
  barrier("the creation of a communicator");
  unlink(path.c_str());
}

char* Communicator::slot(int of_rank) const {
  return reinterpret_cast<char*>(header_) + kHeaderBytes + of_rank * kSlotBytes;
}

void Communicator::barrier(const std::string& purpose) {
  ++header_->arrivals;
  expected_arrivals_ += size;
  wait_until([&] { return header_->arrivals >= expected_arrivals_; }, rank, purpose);
}

void Communicator::exchange(const Signature& signature, const void* input, size_t bytes,
                            const Work& read_slots) {
  if (bytes > kSlotBytes) abort_with("NCCL: the stand-in has no room for " + describe(signature));
  header_->signatures[rank] = signature;
  if (bytes) memcpy(slot(rank), input, bytes);
  barrier(signature.name);
  for (int other = 0; other < size; ++other) {
    if (header_->signatures[other] == signature) continue;
    abort_with("NCCL: rank " + std::to_string(rank) + " calls " + describe(signature) +
               ", but rank " + std::to_string(other) + " calls " +
               describe(header_->signatures[other]));
  }
  read_slots();
  barrier(signature.name);  // the next collective overwrites the slots
}

std::string Communicator::message_path(int sender, int receiver, size_t number) const {
  return folder() + "/nccl-" + name + "-" + std::to_string(sender) + "-" +
         std::to_string(receiver) + "-" + std::to_string(number);
}

void Communicator::send(const void* data, size_t bytes, int peer) {
  const std::string path = message_path(rank, peer, num_sent_[peer]++);
  const std::string unfinished = path + ".unfinished";
  std::ofstream(unfinished).write(static_cast<const char*>(data), bytes);
  std::filesystem::rename(unfinished, path);
}

void Communicator::receive(void* data, size_t bytes, int peer) {
  const std::string path = message_path(peer, rank, num_received_[peer]++);
  wait_until([&] { return std::filesystem::exists(path); }, rank, "ncclRecv");
  if (std::filesystem::file_size(path) != bytes) {
    abort_with("NCCL: ncclSend and ncclRecv disagree on the size of a message");
  }
  std::ifstream(path).read(static_cast<char*>(data), bytes);
  std::filesystem::remove(path);
}
