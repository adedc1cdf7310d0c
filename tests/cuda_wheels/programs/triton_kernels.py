"""Compares small Triton kernels on the GPU with PyTorch on the CPU."""

import torch
import triton
import triton.language as tl
from torch.testing import assert_close
from triton.language.extra import libdevice

SOFTPLUS = tl.constexpr(
    "{ .reg .pred p; setp.gt.f32 p, $1, 1.; @p mov.f32 $0, $1; @!p ex2.approx.ftz.f32 $0, $1;"
    " @!p add.f32 $0, $0, 1.0; @!p lg2.approx.ftz.f32 $0, $0; }"
)


@triton.jit
def row_statistics(source, sums, positions, length, skipped_row, BLOCK: tl.constexpr):
    row = tl.program_id(0)
    if row == skipped_row:
        return
    total = tl.zeros([BLOCK], tl.float32)
    best = -float("inf")
    position = 0
    for start in range(0, length, BLOCK):
        columns = start + tl.arange(0, BLOCK)
        x = tl.load(source + row * length + columns, columns < length, -float("inf"))
        total += tl.exp(x)
        largest, offset = tl.max(x, 0, return_indices=True)
        if largest > best:
            best = largest
            position = start + offset
    tl.store(sums + row, tl.sum(total))
    tl.store(positions + row, position)


def check_loops_and_reductions():
    x = torch.randn(4, 50)
    sums = torch.zeros(4, device="cuda")
    positions = torch.zeros(4, dtype=torch.int64, device="cuda")
    row_statistics[(4,)](x.cuda(), sums, positions, 50, 2, 16)
    is_computed = torch.arange(4) != 2
    assert_close(sums.cpu(), x.exp().sum(1) * is_computed)
    assert_close(positions.cpu(), x.argmax(1) * is_computed)


@triton.autotune([triton.Config({"DEPTH": x}) for x in (8, 16, 32)], key=[])
@triton.jit
def multiply_transposed(left, right, product, rows, DEPTH: tl.constexpr):
    tl.static_assert(DEPTH >= 16)
    a = tl.make_block_ptr(left, (rows, 48), (48, 1), (0, 0), (16, DEPTH), (1, 0))
    b = right + tl.arange(0, 32)[:, None] * 48 + tl.arange(0, DEPTH)
    total = tl.zeros([16, 32], tl.float32)
    for _ in range(48 // DEPTH):
        tile = tl.load(a, boundary_check=(0,), padding_option="zero")
        total = tl.dot(tile, tl.trans(tl.load(b)), total)
        a = tl.advance(a, (0, DEPTH))
        b += DEPTH
    target = tl.make_block_ptr(product, (rows, 32), (32, 1), (0, 0), (16, 32), (1, 0))
    tl.store(target, total.to(tl.bfloat16), boundary_check=(0,))


def check_product():
    """Sums of these integers are exact in float32, so only the last rounding shows."""
    left = torch.randint(-30, 30, (16, 48)).bfloat16()
    right = torch.randint(-30, 30, (32, 48)).bfloat16()
    product = torch.zeros(16, 32, dtype=torch.bfloat16, device="cuda")
    multiply_transposed[(1,)](left.cuda(), right.cuda(), product, 11)
    expected = (left.float() @ right.float().T).bfloat16()
    expected[11:] = 0
    assert_close(product.cpu(), expected, atol=0, rtol=0)
    assert multiply_transposed.best_config.kwargs == {"DEPTH": 16}


@triton.jit
def transform_tile(source, results):
    offsets = tl.arange(0, 4)[:, None] * 8 + tl.arange(0, 8)
    x = tl.load(source + offsets)
    even, odd = tl.split(x.reshape(4, 4, 2))
    softplus = tl.inline_asm_elementwise(SOFTPLUS, "=r,r", [x], tl.float32, True, 1)
    tl.store(results + offsets, tl.cumsum(x, 1))
    tl.store(results + 32 + offsets, tl.cumsum(x, 0, reverse=True))
    tl.store(results + 64 + offsets, x - tl.max(x, 0)[None, :] + tl.sum(x, 1)[:, None])
    tl.store(results + 96 + offsets, tl.sort(x))
    tl.store(results + 128 + offsets, tl.join(odd, even).reshape(4, 8))
    tl.store(results + 160 + offsets, tl.gather(x, offsets * 3 % 8, 1))
    tl.store(results + 192 + offsets, libdevice.tanh(x) + softplus)
    tl.store(results + 224 + offsets, x.to(tl.float16))


def check_scans_and_shapes():
    x = torch.randn(4, 8)
    results = torch.zeros(8, 4, 8, device="cuda")
    transform_tile[(1,)](x.cuda(), results)
    expected = [
        x.cumsum(1),
        x.flip(0).cumsum(0).flip(0),
        x - x.amax(0) + x.sum(1, keepdim=True),
        x.sort().values,
        x.view(4, 4, 2).flip(2).flatten(1),
        x[:, torch.arange(8) * 3 % 8],
        x.tanh() + torch.where(x > 1, x, (1 + x.exp2()).log2()),
        x.half().float(),
    ]
    assert_close(results.cpu(), torch.stack(expected))


@triton.jit(noinline=True)
def fibonacci(n):
    current = 0
    following = 1
    while n > 0:
        current, following = following, current + following
        n -= 1
    return current


@triton.jit
def count_together(values, counts, arrivals, results):
    """Each program reads a count after all programs have added to it."""
    program = tl.program_id(0)
    offsets = tl.arange(0, 16)
    x = tl.load(values + program * 16 + offsets)
    tl.atomic_add(counts + x, 1, mask=offsets < 8)
    tl.atomic_add(counts + tl.arange(0, 4), tl.histogram(x, 4, mask=offsets >= 8))
    tl.debug_barrier()
    tl.atomic_add(arrivals, 1)
    while tl.atomic_add(arrivals, 0) < tl.num_programs(0):
        pass
    tl.store(results + program, fibonacci(tl.load(counts + program, volatile=True)))


def check_atomics_and_waiting():
    values = torch.arange(64, dtype=torch.int32) % 7 % 4
    counts, arrivals, results = torch.zeros(3, 4, dtype=torch.int32, device="cuda")
    count_together[(4,)](values.cuda(), counts, arrivals, results)
    assert counts.tolist() == [19, 18, 18, 9]
    assert results.tolist() == [4181, 2584, 2584, 34]


def main():
    torch.manual_seed(0)
    check_loops_and_reductions()
    check_product()
    check_scans_and_shapes()
    check_atomics_and_waiting()


if __name__ == "__main__":
    main()
