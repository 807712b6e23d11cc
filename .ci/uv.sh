# Installs uv into $FOLDER/tools and adds it to the PATH. $PYTHON must have pip.
# Also lists the supported Python versions, and finds their interpreters (python3.N on the PATH, or pyenv).
mkdir -p "$FOLDER"
FOLDER="$(cd "$FOLDER" && pwd)"
[[ -x "$FOLDER/tools/bin/uv" ]] || { "$PYTHON" -m venv "$FOLDER/tools" && "$FOLDER/tools/bin/pip" install --quiet uv; }
PATH="$FOLDER/tools/bin:$PATH"
export UV_PYTHON_DOWNLOADS=never
for key in global.index-url :env:.index-url; do # uv does not read pip's configuration
    if index="$("$PYTHON" -m pip config get "$key" 2>/dev/null)"; then
        export UV_DEFAULT_INDEX="$index"
    fi
done

VERSIONS=(3.14 3.15)

version_of() {
    "$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null
}

find_python() {
    local candidate
    for candidate in "python$1" "${PYENV_ROOT:-$HOME/.pyenv}"/versions/"$1".*/bin/python; do
        if [[ "$(version_of "$candidate")" == "$1" ]]; then
            echo "$candidate"
            return
        fi
    done
}
