// What the formulas of translated kernels call.
#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

#define INLINE static inline __attribute__((always_inline))

// glibc has vector versions of these, but declares them only with -ffast-math.
#define VECTORIZED __attribute__((simd("notinbranch"), const))
VECTORIZED float expf(float);
VECTORIZED float logf(float);
#if __GLIBC_PREREQ(2, 35)
VECTORIZED float exp2f(float);
VECTORIZED float log1pf(float);
VECTORIZED float log2f(float);
VECTORIZED float tanhf(float);
#endif

static __attribute__((noreturn)) void fail(const char* message) {
  fprintf(stderr, "Triton kernel: %s\n", message);
  abort();
}

// --- Floats and their bits -----------------------------------------------------------------------

#define REINTERPRET(From, To, x) ((union { From from; To to; }){.from = (x)}).to

INLINE uint64_t f64_to_bits(double x) { return REINTERPRET(double, uint64_t, x); }
INLINE uint32_t f32_to_bits(float x) { return REINTERPRET(float, uint32_t, x); }
INLINE uint16_t f16_to_bits(float x) { return REINTERPRET(_Float16, uint16_t, x); }
INLINE uint16_t bf16_to_bits(float x) { return f32_to_bits(x) >> 16; }

INLINE double f64_from_bits(uint64_t x) { return REINTERPRET(uint64_t, double, x); }
INLINE float f32_from_bits(uint32_t x) { return REINTERPRET(uint32_t, float, x); }
INLINE float f16_from_bits(uint16_t x) { return REINTERPRET(uint16_t, _Float16, x); }
INLINE float bf16_from_bits(uint16_t x) { return f32_from_bits((uint32_t)x << 16); }

INLINE float round_f16(float x) { return f16_from_bits(f16_to_bits(x)); }

INLINE float round_bf16(float x) {
  uint32_t bits = f32_to_bits(x);
  uint32_t nearest_even = (bits + 0x7fff + (bits >> 16 & 1)) & 0xffff0000;
  return f32_from_bits(x != x ? 0x7fc00000 : nearest_even);
}

// --- Macros that expand each operand once, since operands are whole formulas ---------------------

#define WITH(x, y, result) ({ __auto_type a = (x); __auto_type b = (y); result; })

// The larger or the smaller operand. Of a number and a NaN, the last two pick what they name.
#define PICK(x, relation, y) WITH(x, y, a relation b ? a : b)
#define PICK_NUMBER(x, relation, y) WITH(x, y, (a relation b) | (b != b) ? a : b)
#define PICK_NAN(x, relation, y) WITH(x, y, (a relation b) | (a != a) ? a : b)

// Masked elements may divide by 0, or the lowest integer by -1. A CPU would trap, a GPU does not.
#define DIVIDE(x, operator, y) \
  WITH(x, y, b == 0 ? 0 : b < 0 && b == -1 ? -a operator 1 : a operator b)

// --- Matrix product ------------------------------------------------------------------------------

enum { TILE_ROWS = 4, TILE_COLUMNS = 16 };
typedef float TileRow __attribute__((vector_size(TILE_COLUMNS * sizeof(float)), aligned(4)));

// total[rows, columns] += left[rows, depth] @ right[depth, columns], with a tile in registers.
static __attribute__((noinline, optimize("O2"))) void add_product(
    const float* left, const float* right, float* total, long rows, long depth, long columns) {
  for (long i = 0; i < rows; i += TILE_ROWS) {
    for (long j = 0; j < columns; j += TILE_COLUMNS) {
      TileRow tile[TILE_ROWS] = {0};
      for (long k = 0; k < depth; k++) {
#pragma GCC unroll 4
        for (long row = 0; row < TILE_ROWS; row++) {
          tile[row] += left[(i + row) * depth + k] * *(const TileRow*)&right[k * columns + j];
        }
      }
#pragma GCC unroll 4
      for (long row = 0; row < TILE_ROWS; row++) {
        *(TileRow*)&total[(i + row) * columns + j] += tile[row];
      }
    }
  }
}
