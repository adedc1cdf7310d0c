"""Every name and argument of vLLM that rlzoo uses exists in vLLM's newest wheel.

That wheel needs a GPU, so it is read and not run. The uses come from rlzoo's source. Imports are
followed by themselves; `OBJECTS` says which class the other variables have.
"""

import ast
import configparser
import re
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

import pytest

from rlzoo.engines.servers.command import serve_command
from rlzoo.engines.servers.vllm_worker import CHANGING_WEIGHTS, SyncWorker
from rlzoo.engines.servers.weight_transfer import weight_source
from rlzoo.engines.vllm.base import VLLM_VERSIONS
from rlzoo.engines.vllm.cache import CHECK, DECODE_SIZES
from rlzoo.engines.vllm.engine import newer_arguments
from tests.newest.wheel_source import FUNCTIONS, WheelSource, texts

ROOT = Path(__file__).parents[2]
WHEELS = sorted((ROOT / "build" / "newest" / "vllm").glob("vllm-*.whl"))
OURS = {
    str(path.relative_to(ROOT / "rlzoo")): ast.parse(text)
    for path in sorted((ROOT / "rlzoo").rglob("*.py"))
    if "vllm" in (text := path.read_text()).lower()
}
ENGINE = "vllm.v1.engine.llm_engine.LLMEngine"
WORKER = "vllm.v1.worker.gpu_worker.Worker"
TRANSFER = "vllm.distributed.weight_transfer"
TRAINER_ENGINE = f"{TRANSFER}.nccl_engine.NCCLTrainerWeightTransferEngine"
COMMUNICATORS = "vllm.distributed.device_communicators"
RELOAD = "vllm.model_executor.model_loader.reload"
OBJECTS = {  # of each file: expressions, and what they are in vLLM
    "engines/vllm/engine.py": {
        "import_vllm(self.log_file)": "vllm",
        "self._llm": "vllm.LLM",
        "self._llm.llm_engine": ENGINE,
        "engine": ENGINE,
        "self._llm.llm_engine.engine_core": "vllm.v1.engine.core_client.InprocClient",
        "processor": "vllm.v1.engine.output_processor.OutputProcessor",
        "state": "vllm.v1.engine.output_processor.RequestState",
        "state.detokenizer": "vllm.v1.engine.detokenizer.IncrementalDetokenizer",
        "state.logprobs_processor": "vllm.v1.engine.logprobs.LogprobsProcessor",
        "output": "vllm.RequestOutput",
        "part": "vllm.CompletionOutput",
        "part.logprobs": "vllm.logprobs.FlatLogprobs",
    },
    "engines/vllm/gpu.py": {
        "worker": WORKER,
        "core": "vllm.v1.engine.core.EngineCore",
        "allocator": "vllm.device_allocator.cumem.CuMemAllocator",
    },
    "engines/vllm/base.py": {"t": "vllm.logprobs.Logprob"},
    "engines/vllm/model.py": {
        "worker": WORKER,
        "get_layerwise_info(layer)": f"{RELOAD}.types.LayerReloadingInfo",
    },
    "logs/ledger.py": {
        "module": "vllm.device_allocator.cumem",
        "allocator": "vllm.device_allocator.cumem.CuMemAllocator",
        "data": "vllm.device_allocator.AllocationData",
    },
    "engines/servers/vllm_server.py": {"import_vllm(self.log_file)": "vllm"},
    "engines/servers/vllm_worker.py": {
        "config": "vllm.config.ModelConfig",
        "self.model_config": "vllm.config.ModelConfig",
    },
    "engines/servers/weight_transfer.py": {
        "client": f"{TRANSFER}.clients.HTTPVLLMWeightSyncClient",
        "engine": TRAINER_ENGINE,
        "engine.model_update_group": f"{COMMUNICATORS}.pynccl.PyNcclCommunicator",
    },
}
MESSAGES = {  # functions whose keys of dictionaries are vLLM's, and where it defines them
    "engines/vllm/engine.py:_arguments": ("vllm.EngineArgs",),
    "engines/vllm/arguments.py:policy_arguments": ("vllm.EngineArgs",),
    "engines/vllm/arguments.py:vllm_arguments": ("vllm.EngineArgs",),
    "engines/vllm/arguments.py:cpu_compilation_config": ("vllm.config.CompilationConfig",),
    "engines/vllm/engine.py:_enqueue": ("vllm.SamplingParams",),
    "engines/vllm/engine.py:score": ("vllm.inputs.TokensPrompt",),
    "engines/servers/command.py:_arguments": (
        "vllm.EngineArgs",
        "FrontendArgs",
        "vllm.config.WeightTransferConfig",
    ),
    "engines/vllm/base.py:sampling": ("vllm.SamplingParams",),
    "engines/servers/vllm_server.py:_call_workers": ("vllm.entrypoints.serve.dev.rpc.api_router",),
    "engines/servers/vllm_server.py:_reset_cache": ("vllm.entrypoints.serve.dev.cache.api_router",),
    "engines/servers/vllm_server.py:_describe_transfer": (
        "vllm.entrypoints",
        "vllm.config.VllmConfig",
        "vllm.config.WeightTransferConfig",
    ),
    "engines/servers/vllm_server.py:score": (
        "GenerateRequest",
        "GenerateTokensResponse",
        "vllm.SamplingParams",
    ),
    "engines/servers/streams.py:sampling_fields": ("GenerateRequest", "vllm.SamplingParams"),
    "engines/servers/vllm_server.py:_prompt_fields": ("GenerateRequest",),
    "engines/servers/streams.py:read_tokens": (
        "GenerateTokensResponse",
        "GenerateTokensChoice",
        "GenerateLogProbs",
        "GenerateLogProb",
    ),
    "engines/servers/scoring.py:_describe": (
        "TokenizeCompletionRequest",
        "TokenizeResponse",
        "ModelList",
        "ModelCard",
    ),
    "engines/servers/scoring.py:score": (
        "CompletionRequest",
        "CompletionResponse",
    ),
}


@pytest.fixture(scope="module", params=WHEELS or [None], ids=lambda x: x and x.name.split("-")[1])
def vllm(request) -> WheelSource:
    assert request.param, "`make newest` downloads the wheel"
    return WheelSource(request.param)


def imported(tree: ast.AST) -> dict[str, str]:
    """The names that a file has from vLLM, and their dotted names there."""
    imports = (x for x in ast.walk(tree) if isinstance(x, ast.ImportFrom))
    of_vllm = (x for x in imports if f"{x.module}.".startswith("vllm."))
    return {a.asname or a.name: f"{x.module}.{a.name}" for x in of_vllm for a in x.names}


def dotted_name(node: ast.AST, known: dict[str, str]) -> str | None:
    """What an expression refers to in vLLM."""
    if isinstance(node, ast.Attribute) and (owner := known.get(ast.unparse(node.value))):
        return f"{owner}.{node.attr}"
    if isinstance(node, ast.Attribute) and (owner := dotted_name(node.value, known)):
        return f"{owner}.{node.attr}"
    return known.get(node.id) if isinstance(node, ast.Name) else None


def call_problems(vllm: WheelSource, name: str, call: ast.Call) -> Iterator[str]:
    called = vllm.find(name)
    if called is None or not isinstance(called.node, (ast.ClassDef, *FUNCTIONS)):
        return
    parameters = vllm.parameters(called)
    keywords = {keyword.arg for keyword in call.keywords}
    if len(call.args) > len(parameters):
        yield f"{name} takes fewer arguments"
    for keyword in keywords - {None, *parameters}:
        yield f"{name} takes no {keyword}"
    for parameter in [*parameters][len(call.args) :]:
        if parameters[parameter] and not keywords & {parameter, None}:
            yield f"{name} needs {parameter}"


def problems(vllm: WheelSource, tree: ast.AST, objects: dict[str, str]) -> set[str]:
    """The names and calls of a file that do not fit vLLM."""
    known = imported(tree) | objects
    if any(isinstance(x, ast.Import) and x.names[0].name == "vllm" for x in ast.walk(tree)):
        known["vllm"] = "vllm"
    names = {*known.values(), *(dotted_name(node, known) for node in ast.walk(tree))} - {None}
    found = {f"no {name}" for name in names if vllm.lacks(name)}
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        if name := dotted_name(call.func, known):
            found |= {*call_problems(vllm, name, call)}
    return found


def test_names_exist_and_calls_fit(vllm):
    found = {file: problems(vllm, tree, OBJECTS.get(file, {})) for file, tree in OURS.items()}
    assert {file: x for file, x in found.items() if x} == {}


@pytest.mark.parametrize(
    "code, problem",
    [
        ("from vllm.inputs import nothing", "no vllm.inputs.nothing"),
        ("import vllm; vllm.ModelRegistry.nothing()", "no vllm.ModelRegistry.nothing"),
        ("import vllm; vllm.SamplingParams(nothing=1)", "vllm.SamplingParams takes no nothing"),
        ("llm.nothing", "no vllm.LLM.nothing"),
        ("llm.sleep(nothing=1)", "vllm.LLM.sleep takes no nothing"),
        ("llm.wake_up(1, 2, 3, 4)", "vllm.LLM.wake_up takes fewer arguments"),
        ("llm.collective_rpc()", "vllm.LLM.collective_rpc needs method"),
    ],
)
def test_a_wrong_use_is_found(vllm, code, problem):
    assert problems(vllm, ast.parse(code), {"llm": "vllm.LLM"}) == {problem}


@pytest.mark.parametrize("file", OBJECTS)
def test_listed_objects_are_in_use(file):
    used = {ast.unparse(x.value) for x in ast.walk(OURS[file]) if isinstance(x, ast.Attribute)}
    assert OBJECTS[file].keys() <= used


def keys_of(function: str) -> set[str]:
    """Keys of the dictionaries that a function of ours writes or reads."""
    file, name = function.split(":")
    (node,) = (x for x in ast.walk(OURS[file]) if isinstance(x, FUNCTIONS) and x.name == name)
    keys = [key for x in ast.walk(node) if isinstance(x, ast.Dict) for key in x.keys if key]
    keys += [x.slice for x in ast.walk(node) if isinstance(x, ast.Subscript)]
    return {text for key in keys for text in texts(key)}


def defined_keys(vllm: WheelSource, path: str) -> set[str]:
    """The fields of a class, or the strings of a package. A name alone is a class of the server."""
    found = vllm.find(path) if "." in path else vllm.find_class(path, "vllm.entrypoints")
    assert found, path
    if isinstance(found.node, ast.Module):
        return {text for tree in vllm.trees_under(path) for text in texts(tree)}
    return {*vllm.members(found)}


@pytest.mark.parametrize("function", MESSAGES)
def test_arguments_and_fields_of_messages_exist(vllm, function):
    defined = {key for path in MESSAGES[function] for key in defined_keys(vllm, path)}
    assert keys_of(function)
    assert keys_of(function) - defined == set()


def test_the_cache_is_not_extensible(vllm):
    """Nor does a release get an argument that it lacks."""
    fields = defined_keys(vllm, "vllm.EngineArgs")
    arguments = newer_arguments(vllm.release)
    assert arguments.keys() <= fields
    assert {name: False for name in fields if "extensible" in name}.items() <= arguments.items()


def test_what_limits_batches_to_the_cache_exists(vllm):
    members = vllm.members(vllm.find("vllm.config.CompilationConfig"))
    assert {"kv_cache_config", "max_num_reqs", "is_profiling"} <= {*vllm.parameters(members[CHECK])}
    graphs = ast.unparse(vllm.tree("vllm.v1.worker.gpu.cudagraph_utils"))
    assert (DECODE_SIZES if DECODE_SIZES in members else ".cudagraph_capture_sizes") in graphs
    assert not vllm.lacks("vllm.v1.core.kv_cache_manager.KVCacheManager.watermark_blocks")
    assert not vllm.lacks("vllm.v1.core.block_pool.BlockPool.num_gpu_blocks")


def test_values_of_arguments_exist(vllm):
    values = {"processed_logprobs", "dummy", "external_launcher"}
    assert values <= texts(OURS["engines/vllm/engine.py"]) | texts(
        OURS["engines/vllm/arguments.py"]
    )
    assert values <= defined_keys(vllm, "vllm.config") | defined_keys(
        vllm, "vllm.model_executor.model_loader"
    )
    assert {"weights", "kv_cache"} <= texts(vllm.find(WORKER).node)  # tags of `wake_up`


def test_the_worker_has_what_rlzoo_calls(vllm):
    members = vllm.members(vllm.find(WORKER))
    assert SyncWorker.__annotations__.keys() <= members.keys()
    parameters = vllm.parameters(members["reload_weights"])
    if not parameters:  # it passes all of them on
        runner = "vllm.v1.worker.gpu_model_runner.GPUModelRunner"
        parameters = vllm.parameters(vllm.find(f"{runner}.reload_weights"))
    assert "weights_iterator" in parameters


def test_process_groups_are_globals_of_parallel_state(vllm):
    """`forget_groups` resets them."""
    tensor_parallel = vllm.find("vllm.distributed.parallel_state._TP")
    assert "GroupCoordinator" in ast.unparse(tensor_parallel.node)


def test_the_command_of_a_server_exists(vllm):
    _, _, module, *arguments = serve_command("model", 8000, 128, "--hf-overrides", "{}")
    assert "__main__" in texts(vllm.tree(module))
    classes = ("vllm.EngineArgs", "FrontendArgs")
    fields = {key for name in classes for key in defined_keys(vllm, name)}
    flags = {x[2:].replace("-", "_") for x in arguments if x.startswith("--")}
    assert flags - fields == set()


def test_methods_that_change_weights_exist(vllm):
    assert all(vllm.find(f"{WORKER}.{name}") for name in CHANGING_WEIGHTS)


def test_routes_of_a_server_exist(vllm):
    servers = (tree for file, tree in OURS.items() if file.startswith("engines/servers/"))
    paths = {text.partition("?")[0] for tree in servers for text in texts(tree)}
    no_routes = {"/dev/shm", "/v1"}  # a folder, and an ending that is removed from addresses
    routes = {path for path in paths if re.fullmatch(r"(/\w+)+", path)} - no_routes
    assert len(routes) >= 10
    nodes = (node for tree in vllm.trees_under("vllm.entrypoints") for node in ast.walk(tree))
    decorators = (x for node in nodes if isinstance(node, FUNCTIONS) for x in node.decorator_list)
    assert routes - {text for decorator in decorators for text in texts(decorator)} == set()


def test_environment_variables_exist(vllm):
    ours = " ".join(text for tree in OURS.values() for text in texts(tree))
    variables = {*re.findall(r"\bVLLM_[A-Z0-9_]+", ours)}
    assert len(variables) >= 5
    assert variables - texts(vllm.tree("vllm.envs")) == set()


def test_vllm_finds_what_it_reads_from_our_weights(vllm):
    ours = type(weight_source({}, vllm.release))
    nodes = [*ast.walk(vllm.find(TRAINER_ENGINE).node)]
    called = {node.func for node in nodes if isinstance(node, ast.Call)}
    attributes = (node for node in nodes if isinstance(node, ast.Attribute))
    uses = [x for x in attributes if ast.unparse(x.value) in ("source", "self.source")]
    assert uses
    for use in uses:
        is_method = not isinstance(getattr(ours, use.attr), cached_property)
        assert is_method == (use in called), use.attr


def test_servers_may_have_the_versions_of_setup_cfg():
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    assert setup["options.extras_require"]["vllm"].strip() == f"vllm{VLLM_VERSIONS}"
