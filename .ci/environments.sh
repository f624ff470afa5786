# Sourced by .ci/run: installs the programs and the Python environments of its stages, below $work.

for_tests=('.[embedded,web,test]' flask flask-sqlalchemy)
pins=(-c .ci/constraints.txt)
[ -z "${CI_UNPINNED:-}" ] || pins=()

find_python() { # prints the path of a Python of that version that runs: a shim of pyenv may refuse
    local path
    for path in "$(command -v "python$1")" "$(pyenv root 2>/dev/null)/versions/$1".*/bin/python; do
        if "$path" --version >/dev/null 2>&1; then
            echo "$path"
            return
        fi
    done
    return 1
}

make_venv() { # NAME PYTHON PIP-ARGUMENTS...
    step "$2" -m venv "$work/$1"
    step "$work/$1/bin/pip" install -q "${@:3}"
}

make_conda_venv() { # NAME PYTHON-SPEC PIP-ARGUMENTS...
    local prefix=$work/$1-python
    step micromamba create -q -y --root-prefix "$work/$1-mamba" --override-channels -c conda-forge -p "$prefix" "$2"
    step "$prefix/bin/python" --version
    make_venv "$1" "$prefix/bin/python" "${@:3}"
}

install_programs() { # if this fails, so do the tests that need the programs, and no others
    local packages=()
    command -v git >/dev/null || packages+=(git)
    [ -x /usr/lib/systemd/systemd ] || [ -x /lib/systemd/systemd ] || packages+=(systemd)
    command -v jq >/dev/null || packages+=(jq)
    command -v nsenter >/dev/null || packages+=(util-linux)
    command -v chromium >/dev/null || packages+=(chromium)
    command -v mariadbd >/dev/null || packages+=(mariadb-server)
    compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null || packages+=(postgresql)
    if [ ${#packages[@]} != 0 ] && [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
        step apt-get -qq update || true
        step env DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "${packages[@]}" || true
    fi
}

unpack_promtool() { # Prometheus's own tool checks the alert rules and the metrics; nothing is installed
    if ! command -v promtool >/dev/null && command -v apt-get >/dev/null; then
        apt-cache show prometheus >/dev/null 2>&1 || step apt-get -qq update || true
        (cd "$work" && timeout 180 apt-get -qq download prometheus && dpkg -x prometheus_*.deb prometheus) || true
    fi
}
export PATH="$PATH:$work/prometheus/usr/bin"

lowest_versions() { # prints constraints for pip
    "$python" - <<'LOWEST'
import re, tomllib
with open("pyproject.toml", "rb") as file:
    project = tomllib.load(file)["project"]
extras = project["optional-dependencies"]
allowed = sum((extras[name] for name in ("embedded", "web", "test", "frameworks")), project["dependencies"])
for line in allowed:
    print(re.sub(r"\[.*?\]", "", line).replace(">=", "=="))  # pip rejects extras in a constraint
LOWEST
}

install_one() { # NAME
    local found newest
    case $1 in
    readme)
        step "$python" -m venv .venv
        step .venv/bin/pip install -q '.[embedded,test]' "${pins[@]}"
        ;;
    extras) step .venv/bin/pip install -q '.[browser,databases,frameworks,pyright]' "${pins[@]}" ;;
    programs) install_programs && unpack_promtool ;;
    promtool) unpack_promtool ;;
    3.*)
        if found=$(find_python "$1"); then
            make_venv "$1" "$found" "${pins[@]}" "${for_tests[@]}"
        else
            make_conda_venv "$1" "python=$1" "${pins[@]}" "${for_tests[@]}"
        fi
        ;;
    demo) make_conda_venv demo python=3.12 '.[embedded,web]' ;;
    conda) make_conda_venv conda python "${pins[@]}" "${for_tests[@]}" ;;
    lowest) # with the lowest Python: newer ones cannot build some of these versions
        lowest_versions >"$work/lowest.txt"
        make_venv lowest "$(find_python 3.11 || echo "$python")" -c "$work/lowest.txt" "${for_tests[@]}"
        ;;
    django)
        newest=$(find_python 3.14 || find_python 3.13 || find_python 3.12) ||
            { echo "the tests with Django 6 need Python 3.12 or later, and none was found" >&2; return 1; }
        make_venv django "$newest" "${pins[@]}" '.[embedded,test]' 'django>=6'
        ;;
    esac
}

install() { # NAME...: those not yet tried, side by side, because an installation uses only one processor
    local name started=()
    for name; do
        [ ! -e "$work/$name.log" ] || continue
        { install_one "$name"; touch "$work/$name.installed"; } >"$work/$name.log" 2>&1 &
        started+=("$name")
    done
    wait
    for name in "${started[@]}"; do
        cat "$work/$name.log"
    done
}

is_installed() { # NAME
    [ -e "$work/$1.installed" ] || { echo "FAILED the installation of the environment $1"; return 1; }
}

require() { # NAME...: installs them, and fails if one is missing
    local name
    install "$@"
    for name; do
        is_installed "$name"
    done
}
