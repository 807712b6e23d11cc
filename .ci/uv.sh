# Installs uv into $FOLDER/tools and adds it to the PATH. $PYTHON must have pip.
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
