// The CPU time that threads spend inside the emulator, which benchmarks subtract from the host's.
#include <time.h>

#include "emulator.h"

namespace cann {

constexpr int CALIBRATION_READINGS = 1000;
static thread_local double reading_seconds = 0;  // zero until this thread asks for its time
static thread_local double inside_seconds = 0;
static thread_local int stopwatch_depth = 0;

static double read_thread_clock() {
  timespec now;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return now.tv_sec + now.tv_nsec * 1e-9;
}

Stopwatch::Stopwatch() {
  if (stopwatch_depth++ == 0 && reading_seconds) began = read_thread_clock();
}

// The interval between two readings includes the cost of only one.
Stopwatch::~Stopwatch() {
  stopwatch_depth--;
  if (began) inside_seconds += read_thread_clock() - began + reading_seconds;
}

// Returns the calling thread's CPU seconds outside the emulator. Only differences between two calls have a meaning.
API double read_host_seconds() {
  if (!reading_seconds) {
    double began = read_thread_clock();
    for (int count = 1; count < CALIBRATION_READINGS; count++) read_thread_clock();
    reading_seconds = (read_thread_clock() - began) / CALIBRATION_READINGS;
  }
  return read_thread_clock() - inside_seconds;
}

}  // namespace cann
