#!/usr/bin/env bash
# Trains and resumes on an emulated Arm processor: emulate_arm.sh FOLDER, or `make test-arm`.
# FOLDER/venv gets Debian's arm64 Python under qemu, with the aarch64 wheels of `make run`: 5.4 GB.
# Run it in a checkout on Debian 12. It writes only to FOLDER and uv's cache.
set -euo pipefail
UV=${UV:-.venv/bin/uv}
D=$(realpath -m "$1")
mkdir -p "$D"/{apt/lists/partial,apt/archives/partial,root,venv/bin}
touch "$D/apt/status"
# Debian 12 has no Python 3.14, so the emulated system's packages come from Debian 14.
sed '/^$/q' /etc/apt/sources.list.d/debian.sources | sed 's/^Suites:.*/Suites: forky/' > "$D/apt/arm.sources"
apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o Dir::State="$D/apt"
    -o Dir::State::status="$D/apt/status" -o Dir::Cache="$D/apt" -o Dir::Etc::sourceparts=-
    -o Dir::Etc::sourcelist="$D/apt/arm.sources")
"${apt[@]}" update
"${apt[@]}" install --download-only --no-install-recommends python3.14 libstdc++6 libgomp1 libnuma1
for deb in "$D"/apt/archives/*.deb; do dpkg-deb -x "$deb" "$D/root"; done
(cd "$D" && rm -f qemu-user-static_*.deb && apt-get -qq download qemu-user-static &&  # unpacked: installing it registers binfmt
    dpkg-deb --fsys-tarfile qemu-user-static_*.deb | tar x ./usr/bin/qemu-aarch64-static)

# torch reads the processor from these files. qemu looks for them under root/ first.
ids=$D/root/sys/devices/system/cpu/cpu0/regs/identification
mkdir -p "$ids" "$D/root/proc"
echo 0x00000000414fd0c1 > "$ids/midr_el1"
for n in $(seq 0 $(($(nproc --all) - 1))); do
    mkdir -p "$D/root/sys/devices/system/cpu/cpu$n"
    printf '%s\t: %s\n' processor "$n" Features "fp asimd atomics fphp asimdhp asimdrdm asimddp" \
        "CPU implementer" 0x41 "CPU architecture" 8 "CPU variant" 0x4 "CPU part" 0xd0c "CPU revision" 1
    echo
done > "$D/root/proc/cpuinfo"

# -0 makes this script sys.executable, so child processes are emulated too.
echo "home = $D/root/usr/bin" > "$D/venv/pyvenv.cfg"
echo "include-system-site-packages = false" >> "$D/venv/pyvenv.cfg"
cat > "$D/venv/bin/python" <<END
#!/bin/sh
exec "$D/usr/bin/qemu-aarch64-static" -cpu "\${QEMU_CPU:-neoverse-n1}" -L "$D/root" \\
    -0 "$D/venv/bin/python" "$D/root/usr/bin/python3.14" "\$@"
END
chmod +x "$D/venv/bin/python"

# PyPI's aarch64 torch is a CUDA build, which brings libraries that cpu.txt does not name.
"$UV" pip install --quiet --python .venv --python-platform aarch64-manylinux_2_36 \
    --target "$D/venv/lib/python3.14/site-packages" --constraints requirements/cpu.txt -e .

# Compiling is slow under qemu: the host compiles the modules that its own runs have imported.
(cd "${UV%/bin/uv}" && find lib -name '*.cpython-314.pyc') |
    sed "s|__pycache__/||; s|cpython-314.pyc$|py|; s|^|$D/venv/|" |
    .venv/bin/python -m compileall -qq -i - "$D/root/usr/lib/python3.14" > /dev/null || true

run=("$D/venv/bin/python" -m rlzoo.run algo=grpo sampler=gvm run_dir="$D/run" report=false
    responses_per_step=32 prompts_per_epoch=4 num_val=4 val_responses=1 max_response_tokens=24)
rm -rf "$D/run"
"${run[@]}" max_responses=32
"${run[@]}" max_responses=64 ckpt_path=last
test -e "$D/run/checkpoints/step_000002.ckpt"
