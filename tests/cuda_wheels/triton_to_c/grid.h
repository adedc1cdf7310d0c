// Runs the programs of a grid, one at a time.
//
// A worker is a coroutine that takes programs until none is left. Its stack is large enough for
// their tensors. One worker is enough unless a program waits for another: then the next one starts.
#include <sys/mman.h>
#include <ucontext.h>

enum { MAX_WORKERS = 4096, STACK_BYTES = 256 << 20 };

typedef struct {
  int32_t x, y, z;
} Triple;

typedef struct {
  Triple id, grid;
} Program;

typedef struct {
  ucontext_t context;
  void* stack;  // kept for later launches
  int is_done;
} Worker;

typedef struct {
  void** parameters;
  Triple grid;
  long num_programs;
  long num_started;
  Worker* running;
  ucontext_t scheduler;
} Launch;

static __thread Launch* launch;
static __thread Worker* workers[MAX_WORKERS];

static void run_program(Program program, void** parameters);  // the translated kernel

static void let_others_run(void) { swapcontext(&launch->running->context, &launch->scheduler); }

static void work(void) {
  Triple grid = launch->grid;
  while (launch->num_started < launch->num_programs) {
    long n = launch->num_started++;
    Triple id = {n % grid.x, n / grid.x % grid.y, n / grid.x / grid.y};
    run_program((Program){id, grid}, launch->parameters);
  }
  launch->running->is_done = 1;
}

static Worker* new_worker(void) {
  Worker* worker = malloc(sizeof(Worker));
  int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_STACK;
  worker->stack = mmap(NULL, STACK_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
  if (worker->stack == MAP_FAILED) fail("no memory for a stack");
  return worker;
}

static void prepare_worker(int number) {
  if (!workers[number]) workers[number] = new_worker();
  Worker* worker = workers[number];
  worker->is_done = 0;
  getcontext(&worker->context);
  worker->context.uc_stack = (stack_t){.ss_sp = worker->stack, .ss_size = STACK_BYTES};
  worker->context.uc_link = &launch->scheduler;
  makecontext(&worker->context, work, 0);
}

// Returns whether the worker has more to do.
static int resume(Worker* worker) {
  if (worker->is_done) return 0;
  launch->running = worker;
  swapcontext(&launch->scheduler, &worker->context);
  return !worker->is_done;
}

void run(void** parameters, int nx, int ny, int nz) {
  Launch this_launch = {parameters, {nx, ny, nz}, (long)nx * ny * nz};
  launch = &this_launch;
  int num_workers = 0;
  int num_waiting = 0;
  while (launch->num_started < launch->num_programs && num_workers < MAX_WORKERS) {
    prepare_worker(num_workers);
    num_waiting += resume(workers[num_workers++]);
  }
  while (num_waiting) {
    num_waiting = 0;
    for (int i = 0; i < num_workers; i++) num_waiting += resume(workers[i]);
  }
}
