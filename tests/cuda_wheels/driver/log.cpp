// The log, which tells a test what has run without values and what the stand-in lacks.
#include <fcntl.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <set>

#include "driver.h"

namespace {

auto& logged_lines = *new std::set<std::string>;

}  // namespace

std::string standin::environment(const char* name, const std::string& otherwise) {
  const char* value = getenv(name);
  return value ? value : otherwise;
}

std::string standin::folder() { return environment("STANDIN_DIR", "."); }

void standin::log(const char* kind, const std::string& text) {
  const std::string line = std::string(kind) + " " + text + "\n";
  Lock lock(mutex);
  if (!logged_lines.insert(line).second) return;
  const std::string path = environment("STANDIN_LOG", folder() + "/calls.log");
  // One write in append mode keeps the lines of several processes apart.
  const int file = open(path.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
  if (file < 0 || write(file, line.data(), line.size()) < 0) {
    perror(path.c_str());
    abort();  // a lost line could let a test pass
  }
  close(file);
}

void standin::report_error(const std::string& text) {
  fprintf(stderr, "%s\n", text.c_str());
  log("error", text);
}

void standin::abort_with(const std::string& text) {
  report_error(text);
  abort();
}

EXPORT void standin_log(const char* kind, const char* text) { log(kind, text); }

// build.py sends here each function that the stand-in lacks.
EXPORT int standin_missing_function(const char* name) {
  log("stub", name);
  return 0;
}
