"""The only changes to a printed command: smaller numbers, and the loopback address."""

from rlzoo.cli import evaluate
from rlzoo.config.composition import compose_config
from rlzoo.config.placeholders import automatic_sizes, is_supervised
from rlzoo.run import expand_arguments
from rlzoo.utils.server_split import uses_servers

LOOPBACK = "127.0.0.1"
NODES = 2
GPUS = 2
STEPS = 2
PROMPTS_PER_STEP = 4
RESPONSES_PER_PROMPT = 4
UPDATES = 8
VLLM_SIZES = {"max_num_seqs": 8, "max_num_batched_tokens": 1024, "num_gpu_blocks_override": 4096}


def shrink(command: list[str], port: int) -> list[str]:
    """The command with fewer steps, responses, questions and GPUs, and with smaller batches and a
    smaller cache in the engine.

    Args:
        port: a free one, which replaces any other.
    """
    match command:
        case ["rlzoo", "run", *settings] | ["python", "-m", "rlzoo.run", *settings]:
            return with_settings(command, training_sizes(settings, port))
        case ["rlzoo", "evaluate", *settings]:
            return with_settings(command, evaluation_sizes(settings))
        case ["rlzoo", "export", *_]:
            return command
        case ["rlzoo", "serve", *arguments]:
            sizes = [f"{key}={value}" for key, value in server_sizes().items()]
            command = ["rlzoo", "serve", *sizes, *arguments]
            return with_flags(command, {"host": LOOPBACK, "port": port})
        case ["vllm", "serve", *_]:
            return with_flags(command, {"host": LOOPBACK, "port": port} | VLLM_SIZES)
        case ["torchrun", *_]:
            return shrink_torchrun(command, port)
    raise ValueError(f"shrink does not know this command: {' '.join(command)}")


def shrink_torchrun(command: list[str], port: int) -> list[str]:
    start = command.index("-m")
    launcher, program = command[:start], command[start:]
    sizes = training_sizes(program[2:], port)
    flags = {"nnodes": sizes["trainer.num_nodes"], "nproc_per_node": sizes["trainer.devices"]}
    if any(word.startswith("--rdzv-endpoint") for word in launcher):
        flags |= {"rdzv_endpoint": f"{LOOPBACK}:{port}", "local_addr": LOOPBACK}
    else:
        flags |= {"master_addr": LOOPBACK, "master_port": port}
    return with_flags(launcher, flags) + with_settings(program, sizes)


def training_sizes(settings: list[str], port: int) -> dict[str, object]:
    cfg = compose_config(expand_arguments(settings), "train")
    if cfg.plan:
        return {}
    sizes = gpu_counts(cfg)
    sizes |= {f"data.{key}": 2 for key in ("val_prompts", "num_val") if key in cfg.data}
    if is_supervised(cfg):
        return sizes | {"limits.max_updates": STEPS, "datamodule.updates_per_step": 1}
    if str(cfg.algo.get("teacher")).startswith("http"):
        sizes["algo.teacher"] = f"http://{LOOPBACK}:{port}"
    if cfg.engine.get("addresses"):
        return sizes | step_sizes(cfg) | {"engine.addresses": f"[{LOOPBACK}:{port}]"}
    return sizes | step_sizes(cfg) | engine_sizes(cfg)


def step_sizes(cfg) -> dict[str, object]:
    group = min(cfg.datamodule.responses_per_prompt, RESPONSES_PER_PROMPT)
    sizes = {
        "trainer.max_epochs": 1,
        "datamodule.prompts_per_epoch": STEPS * PROMPTS_PER_STEP,
        "datamodule.responses_per_prompt": group,
        "datamodule.responses_per_step": PROMPTS_PER_STEP * group,
        "datamodule.val_responses": 1,
    }
    for name in {"prompts_per_epoch", "responses_per_step"} & {*automatic_sizes(cfg)}:
        sizes[f"sizes.{name}"] = f"${{at_most:{sizes.pop(f'datamodule.{name}')}}}"
    if cfg.algo.updates > UPDATES:
        sizes["algo.updates"] = UPDATES
    if cfg.sampler.get("pilots", 0) > group:
        sizes["sampler.pilots"] = group
    return sizes


def evaluation_sizes(settings: list[str]) -> dict[str, object]:
    cfg = evaluate.configuration(evaluate.command_overrides(settings))
    if cfg.compare:
        return {}
    responses = {f"eval.{name}.k": min(suite.k or 2, 2) for name, suite in cfg.eval.items()}
    return responses | gpu_counts(cfg) | engine_sizes(cfg)


def gpu_counts(cfg) -> dict[str, int]:
    """Several GPUs become two. Each node keeps two if they share an engine."""
    nodes = min(cfg.trainer.num_nodes, NODES)
    counts = {"trainer.num_nodes": nodes}
    if cfg.engine.get("tensor_parallel") not in (None, "auto", 1):
        return counts | {"trainer.devices": GPUS, "engine.tensor_parallel": GPUS}
    return counts | {"trainer.devices": min(cfg.trainer.devices, GPUS // nodes)}


def engine_sizes(cfg) -> dict[str, object]:
    if uses_servers(cfg.engine):
        return server_sizes()
    engine = "engine.vllm" if "vllm" in cfg.engine else "engine"
    options = dict(VLLM_SIZES)
    sizes = {f"{engine}.max_num_seqs": options.pop("max_num_seqs")}
    return sizes | {f"+{engine}.options.{name}": value for name, value in options.items()}


def server_sizes() -> dict[str, object]:
    options = dict(VLLM_SIZES)
    sizes = {"engine.servers": 1, "engine.concurrency": options.pop("max_num_seqs")}
    return sizes | {"+engine.options": str(options).replace("'", "")}


def with_settings(command: list[str], settings: dict[str, object]) -> list[str]:
    """Replaces or adds Hydra's overrides. A command may have the last part of a key for short."""
    replaced = {*settings, *(key.split(".", 1)[1] for key in settings)}
    kept = [word for word in command if word.partition("=")[0] not in replaced]
    return [*kept, *(f"{key}={value}" for key, value in settings.items())]


def with_flags(command: list[str], flags: dict[str, object]) -> list[str]:
    """Replaces or adds options of the forms `--name VALUE` and `--name=VALUE`."""
    flags = {f"--{name.replace('_', '-')}": value for name, value in flags.items()}
    kept = [
        word
        for previous, word in zip(["", *command], command, strict=False)
        if previous not in flags and word.partition("=")[0] not in flags
    ]
    return [*kept, *(f"{flag}={value}" for flag, value in flags.items())]
