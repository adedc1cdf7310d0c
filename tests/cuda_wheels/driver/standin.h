// What the stand-in offers to the code that computes values: values/aten.cpp and Python's ctypes.
#pragma once

#include <cstddef>
#include <functional>

extern "C" {

// Appends the line "KIND TEXT" to the file STANDIN_LOG, once for each process.
void standin_log(const char* kind, const char* text);

// While a thread is dry, its launches and its copies to a GPU have no effect, so that an operation
// can run its real host code. Adds `change` to the thread's depth of dryness, and returns the sum.
int standin_dry(int change);

// While the process is lazy, nobody reads what it computes, so that costly values can be skipped.
// A `value` of 0 or 1 switches this, and -1 only asks. Returns whether values may be skipped now,
// which is never so during a capture: the graph may be replayed when they count.
int standin_lazy(int value);

// Triton's kernels with such a name are neither translated nor run while the process is lazy.
void standin_skip_when_lazy(const char* kernel_name_prefix);

// Counts this thread's launches and copies, dry ones too.
size_t standin_launches();

int standin_is_capturing();

// Adds `work` to the graph that is being captured.
void standin_record(void (*work)());

// Names a cubin's files in STANDIN_DIR/kernels. Returns 0 for other images, such as PTX.
size_t standin_hash(const unsigned char* image);
}

// Does `work` at once, or adds it to the graph that is being captured.
void standin_enqueue(std::function<void()> work);
