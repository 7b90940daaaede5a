#!/bin/sh
# Manages the Makefile's virtual environment. It is a shell script because the host may have no usable Python.
#
#   environment.sh install [EXTRA]   creates or repairs $VENV, and installs this checkout with that extra
#   environment.sh remove            deletes $VENV
#
# $PYTHON selects an interpreter, and $CONSTRAINTS a file of pinned versions. Both may be empty.
set -eu

# The servers run on this version only, because rocksdict has no build for a later one.
VERSION=$(cat .python-version)
VENV_PACKAGE="Debian's and Ubuntu's builds also need the package python$VERSION-venv."

fail() {
    printf '%s\n' "$*" >&2
    exit 1
}

# Prints the real interpreter behind a command, or fails with the reason why it is unusable. The second argument is
# the module that provides pip. Every Python, including version 2, must be able to parse this.
inspect() {
    command -v "$1" > /dev/null || { echo "was not found"; return 1; }
    "$1" -E -W ignore -c "
import os, sys
def reject(reason):
    print(reason)
    sys.exit(1)
version = '%d.%d' % sys.version_info[:2]
if version != '$VERSION':
    reject('is Python ' + version)
if sys.implementation.name != 'cpython' or 't' in sys.abiflags:
    reject('is free-threaded or not CPython')
for module in ('ctypes', 'ssl', 'zlib', '$2'):
    try:
        __import__(module)
    except ImportError:
        reject('lacks the module ' + module)
print(os.path.realpath(sys._base_executable))
" 2> /dev/null < /dev/null
}

# An unsupported python3 may hide a supported one in a later directory.
find_python() {
    for name in "python$VERSION" python3 python; do
        IFS=:
        for directory in $PATH; do
            if found=$(inspect "${directory:-.}/$name" ensurepip); then
                printf '%s\n' "$found"
                return
            fi
        done
    done
    return 1
}

fail_for_python() {
    reason=$(inspect "$1" ensurepip) || :
    fail "kvorum requires Python $VERSION with venv, but $1 ${reason:-does not run}. Install Python $VERSION," \
        "or install uv or micromamba, with which make downloads it. $VENV_PACKAGE" \
        "Then run make without PYTHON=, or with PYTHON=/path/to/python."
}

# An interrupted `python -m venv` leaves only empty directories.
may_replace() {
    [ -f "$VENV/pyvenv.cfg" ] || [ -z "$(find -H "$VENV" ! -type d ! -name lib64 2>&1 | head -n 1)" ]
}

# Files that a user has put beside these stay. So does pyvenv.cfg, by which the next run recognizes the directory.
delete_contents() {
    for name in bin include lib lib64 share/man/man1/ttx.1 conda-python location; do
        rm -rf "${VENV:?}/$name"
    done
    rm -f "$VENV/installed" "$VENV/installed-test" "$VENV/installed-test-full" "$VENV/installed-docs"
}

# Scripts contain their environment's absolute path, so they do not survive a move.
location() {
    (CDPATH='' cd "$VENV" && pwd -P)
}

is_usable() {
    [ ! -e "$VENV/incomplete" ] || return 1
    [ ! -e "$VENV/location" ] || [ "$(cat "$VENV/location")" = "$(location)" ] || return 1
    current=$(inspect "$VENV/bin/python" sys) && [ "${python:-$current}" = "$current" ] || return 1
    # uv's environments have no pip.
    "$VENV/bin/python" -c 'import pip' 2> /dev/null || "$VENV/bin/python" -m ensurepip > /dev/null 2>&1
}

create_with_uv() {
    command -v uv > /dev/null &&
        uv venv --no-project --seed --allow-existing --python "cpython@$VERSION" "$(location)" &&
        inspect "$VENV/bin/python" pip > /dev/null
}

create_with_micromamba() {
    command -v "$micromamba" > /dev/null && delete_contents &&
        "$micromamba" create --quiet --yes --prefix "$(location)/conda-python" --override-channels \
            --channel conda-forge "python=$VERSION.*=*_cp3${VERSION#3.}" &&
        "$VENV/conda-python/bin/python" -m venv "$(location)"
}

create() {
    may_replace || fail "$VENV is not a virtual environment, so make does not replace it. Move it, or pass VENV=DIRECTORY."
    micromamba=$(command -v micromamba) || micromamba=${MAMBA_EXE:-micromamba}
    if [ -n "$python" ]; then
        inspect "$python" ensurepip > /dev/null || fail_for_python "$PYTHON"
    else
        python=$(find_python) || command -v uv > /dev/null || command -v "$micromamba" > /dev/null ||
            fail_for_python python3
    fi
    touch "$VENV/pyvenv.cfg" "$VENV/incomplete"
    delete_contents
    if [ -x "$python" ]; then
        printf 'Creating %s with %s\n' "$VENV" "$python"
        "$python" -m venv "$(location)"
    else
        printf 'PATH has no Python %s with venv. Creating %s with uv or micromamba\n' "$VERSION" "$VENV"
        create_with_uv || create_with_micromamba ||
            fail "The download failed. Install Python $VERSION, and run make again. $VENV_PACKAGE"
    fi
}

# `pip install .` in the environment replaces the link to the checkout by a copy.
runs_checkout() {
    "$VENV/bin/python" -I -c '
import importlib.util, os, sys
sys.exit(not os.path.samefile(importlib.util.find_spec("kvorum").origin, "kvorum/__init__.py"))' 2> /dev/null
}

install() {
    python=
    [ -z "$PYTHON" ] || python=$(inspect "$PYTHON" sys) || fail_for_python "$PYTHON"
    is_usable || create
    stamp=$VENV/installed${1:+-$1}
    inputs=$(cksum pyproject.toml ${CONSTRAINTS:+"$CONSTRAINTS"})
    if [ ! -e "$stamp" ] || [ "$(cat "$stamp")" != "$inputs" ] || ! runs_checkout; then
        printf 'Installing kvorum%s into %s\n' "${1:+[$1]}" "$VENV"
        # Which variable pip reads for build dependencies depends on its version.
        PIP_CONSTRAINT=$CONSTRAINTS PIP_BUILD_CONSTRAINT=$CONSTRAINTS \
            "$VENV/bin/python" -m pip --disable-pip-version-check install --quiet --editable ".${1:+[$1]}"
        # Each extra includes the base, and test-full includes test.
        printf '%s\n' "$inputs" | tee "$stamp" "${stamp%-full}" > "$VENV/installed"
        location > "$VENV/location"
        rm -f "$VENV/incomplete"
    fi
}

remove() {
    may_replace || fail "$VENV is not a virtual environment, so make does not delete it."
    delete_contents
    if [ -z "$(find -H "$VENV" ! -type d ! -name pyvenv.cfg ! -name incomplete ! -name .gitignore ! -name .lock \
        ! -name CACHEDIR.TAG | head -n 1)" ]; then
        find -H "$VENV" -mindepth 1 -delete # The trap removes the directory, but leaves a symbolic link usable.
    else
        printf 'Kept the files in %s that are not part of a virtual environment\n' "$VENV"
    fi
}

mkdir -p "$VENV" || fail "VENV must name a directory."
# `make run` and `make test` may start together. The lock is only a convenience, so a host may lack it.
trap 'rmdir "$VENV" 2> /dev/null || :' EXIT
exec 9< "$VENV"
flock 9 2> /dev/null || :
"$@"
