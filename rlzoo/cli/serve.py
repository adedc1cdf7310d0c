"""`rlzoo serve SETTINGS`: starts vLLM servers for a run that trains on another machine."""

import argparse
import shlex
import signal
import socket
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from omegaconf import DictConfig

from rlzoo.errors import UserError

if TYPE_CHECKING:
    from rlzoo.engines.servers.local import LocalServers
    from rlzoo.engines.servers.vllm_server import VLLMServerEngine

LENGTHS = {"max_prompt_tokens", "max_response_tokens"}
WATCH_SECONDS = 0.5  # the interval at which `watch` checks that the servers still run


def read_settings(arguments: Sequence[str]) -> DictConfig:
    """Composes a run's settings, changed so that the vLLM servers start on this machine.

    The server addresses in the settings are dropped.
    """
    from rlzoo.config.composition import compose_config
    from rlzoo.config.schema import check_settings
    from rlzoo.run import expand_arguments
    from rlzoo.utils.server_split import uses_servers, visible_gpus

    overrides = expand_arguments([*arguments])
    if not any(text.startswith("engine=") for text in overrides):
        overrides.insert(0, "engine=vllm_server")
    cfg = compose_config(overrides, "train")
    if not uses_servers(cfg.engine):
        raise UserError(
            "rlzoo serve requires a server engine, but these settings select a different one. Set "
            "engine=vllm_server."
        )
    cfg.engine.addresses = []
    takes_all_gpus = cfg.engine.servers is None
    if takes_all_gpus:
        cfg.engine.servers = 1
    check_settings(cfg)
    if takes_all_gpus:
        cfg.engine.servers = max(1, len(visible_gpus()) // (cfg.engine.tensor_parallel or 1))
    return cfg


def build_engine(cfg: DictConfig) -> "VLLMServerEngine":
    """Builds the run's `VLLMServerEngine`.

    The data is read only if it determines the length limits or whether there are images.
    """
    import torch

    from rlzoo.config.answers import adapt_to_rewards
    from rlzoo.config.assembly.memory import val_response_tokens
    from rlzoo.config.assembly.resolve import resolve_data
    from rlzoo.config.placeholders import automatic_sizes
    from rlzoo.models.images import takes_images
    from rlzoo.models.loading import load_config, longest_sequence
    from rlzoo.models.vocabulary import wants_float32_head
    from rlzoo.utils.run_names import run_name
    from rlzoo.utils.targets import build

    model = load_config(cfg.model.path, cfg.model.trust_remote_code)
    may_have_images = takes_images(model) and not isinstance(cfg.model.get("images"), bool)
    if may_have_images or LENGTHS & {*automatic_sizes(cfg)}:
        adapt_to_rewards(cfg)
        resolve_data(cfg)
    # The servers write their logs to a directory of their own. Its name includes the host name,
    # because several machines may serve the same run.
    cfg.run_dir = f"outputs/{run_name()}-servers-{socket.gethostname()}"
    engine: VLLMServerEngine = build(cfg.engine, eos_token_ids=[])
    engine.expect(cfg.model.get("images") is True, cfg.get("environment") is not None)
    validated = engine.max_prompt_tokens + val_response_tokens(cfg)
    engine.reserve_context(min(validated, longest_sequence(model) or validated))
    head_dtype = cfg.algo.get("head_dtype", "auto")
    engine.use_float32_head(wants_float32_head(head_dtype, torch.cuda.is_available()))
    return engine


def print_commands(engine: "VLLMServerEngine", host: str, first_port: int) -> None:
    """Prints each server's command. A shell refuses to run it unless VLLM_API_KEY is set."""
    settings = engine.own_settings
    assert settings is not None
    key = 'VLLM_API_KEY="${VLLM_API_KEY:?}"'
    for port, gpus in enumerate(settings.split.assign_gpus(), first_port):
        variables = [f"{name}={value}" for name, value in settings.variables(gpus, host).items()]
        print(key, shlex.join([*variables, *settings.command(engine, host, port)]))


def serve(engine: "VLLMServerEngine", host: str, first_port: int) -> None:
    """Runs the servers until this process is stopped, or all of them have failed."""
    from rlzoo.engines.servers.local import LocalServers, http_address
    from rlzoo.logs.progress import ProgressBars

    settings = engine.own_settings
    assert settings is not None
    key = engine.replicas.key
    if key is None:
        raise UserError(
            "The servers require an API key, but VLLM_API_KEY is not set. Set one with the"
            " following command, and export the same value where you launch the run:\n"
            "    export VLLM_API_KEY=$(openssl rand -hex 32)"
        )
    gpus = settings.split.assign_gpus()
    local = LocalServers(engine, settings, gpus, key, host=host, first_port=first_port)
    try:
        name = socket.gethostname() if host in ("0.0.0.0", "::") else host
        addresses = ",".join(http_address(name, server.port) for server in local.servers)
        print(f"The servers are starting. Their logs are in {engine.log_file.parent}.")
        print(
            "Add this to your training command: engine=vllm_server "
            f"'engine.addresses=[{addresses}]'",
            flush=True,
        )
        with ProgressBars().phase("starting the servers", len(local.servers), "servers"):
            local.wait_for_start(replace(engine.replicas, addresses=local.addresses))
        print("The servers are ready. Press Ctrl-C to stop them.", flush=True)
        watch(local)
    finally:
        local.stop()


def watch(local: "LocalServers") -> None:
    """Reports each vLLM server that exits, and raises a UserError once all have exited.

    A training run continues with the remaining servers.
    """
    running = local.addresses
    while running:
        time.sleep(WATCH_SECONDS)
        for address in [*running]:
            if reason := local.why_ended(address):
                print(f"{address} has failed: {reason}.", file=sys.stderr)
                running.remove(address)
    raise UserError("All servers have failed.")


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        prog="rlzoo serve",
        description="Starts vLLM servers for a run. Set their number with engine.servers; by "
        "default all visible GPUs are used. Pass their addresses to the run as "
        "engine.addresses. The servers and the run need the same key in VLLM_API_KEY.",
    )
    parser.add_argument(
        "settings", nargs="*", metavar="KEY=VALUE", help="the same settings as for rlzoo run"
    )
    parser.add_argument("--config", metavar="FILE", help="a file with the run's settings")
    parser.add_argument(
        "--host",
        default="127.0.0.1",
        help="use 0.0.0.0 to serve other nodes",
    )
    parser.add_argument(
        "--port",
        type=int,
        default=8000,
        help="port of the first server; the others use the following ports",
    )
    parser.add_argument("--print", action="store_true", help="only print vLLM's commands")
    options = parser.parse_intermixed_args(argv)
    from_file = ["--config", options.config] if options.config else []
    try:
        engine = build_engine(read_settings([*from_file, *options.settings]))
        if options.print:
            print_commands(engine, options.host, options.port)
            return
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
        # SLURM sends SIGUSR1 before the time limit. The servers must stay up while the run finishes
        # its rollout step.
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        serve(engine, options.host, options.port)
    except UserError as error:
        parser.exit(2, f"rlzoo serve: {error}\n")
    except KeyboardInterrupt:
        parser.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main(sys.argv[1:])
