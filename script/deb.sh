# Sourced by script/release: builds the Debian package. docs/internals/architecture.md says why it has its own Python.

# The minor version is the image's, for which deploy/requirements.txt pins the hashes.
cpython=3.15.1 openssl=3.6.5
# Ubuntu 22.04, the oldest system for the package, has this glibc.
glibc_limit=2.35
declare -A debian_architectures=([x86_64]=amd64 [aarch64]=arm64)
prefix=/usr/lib/weave-py stdlib=lib/python${cpython%.*}

# install_wheels MACHINE DIRECTORY PIP_ARGUMENT...
install_wheels() {
    quietly python -m pip install --no-deps --no-compile --only-binary :all: --python-version "${cpython%.*}" \
        --platform={manylinux2014,manylinux_2_{17..35}}_"$1" --target "$2" "${@:3}"
}

# compile_modules RUNTIME DIRECTORY: users cannot write bytecode there, and what root writes would outlast a removal.
compile_modules() {
    quietly "$runtimes/$(uname -m)/bin/python3" -B -m compileall -q -s "$1" -p $prefix "$1/$2"
}

# prepare_runtime MACHINE: the interpreter with the libraries, which all builds share.
prepare_runtime() {
    local runtime=$runtimes/$1 conda=$work/conda-$1
    [ ! -e "$runtime.complete" ] || return 0
    conda_create "$conda" --platform "${conda_platforms[$1]}" --relocate-prefix $prefix --no-deps --no-pyc \
        "python=$cpython=*_cp315" "openssl=$openssl"
    rm -rf "$runtime"
    mkdir -p "$runtime"/{bin,lib}
    cp "$conda/bin/python3" "$runtime/bin"
    cp "$conda"/lib/lib{ssl,crypto}.so.3 "$runtime/lib"
    cp -r "$conda/$stdlib" "$runtime/lib"
    rm -r "$runtime/$stdlib/site-packages"
    # This file fixes the import path, so that neither PYTHONPATH nor a user's own packages have an effect.
    printf '%s\n' "../$stdlib"{,/lib-dynload,/site-packages} >"$runtime/bin/python3._pth"
    install_wheels "$1" "$runtime/$stdlib/site-packages" --require-hashes --requirement "$work/source/deploy/requirements.txt"
    (
        cd "$runtime/$stdlib"
        rm -rf config-* curses ensurepip idlelib pydoc_data test tkinter turtle* venv \
            lib-dynload/{*test*,xx*,_curses*,_decimal.*,_elementtree.*,_remote_debugging.*,_tkinter.*,_zstd.*,pyexpat.*,readline.*} \
            site-packages/{bin,setuptools*,pkg_resources,*distutils*}
        find . \( -name __pycache__ -o -name '*.c' \) -prune -exec rm -r {} +
    )
    # Unlike GNU's strip, this one handles both processors.
    [ -x "$tools/llvm/bin/llvm-strip" ] || conda_create "$tools/llvm" llvm-tools
    find "$runtime" \( -name python3 -o -name '*.so' \) -exec "$tools/llvm/bin/llvm-strip" --strip-debug {} +
    compile_modules "$runtime" lib
    touch "$runtime.complete"
}

# find_lowest_glibc DIRECTORY: print the first version that has all that the programs and libraries in it need.
find_lowest_glibc() {
    # Packed relocations (DT_RELR) came with 2.36.
    find "$1" -type f \( -name python3 -o -name '*.so' -o -name '*.so.*' \) -exec readelf --version-info {} + \
        | sed -n 's/GLIBC_ABI_DT_RELR/GLIBC_2.36/; s/.*Name: GLIBC_\([0-9][0-9.]*\) .*/\1/p' | sort --version-sort | tail -1
}

# build_deb MACHINE: from its wheel.
build_deb() {
    local tree=$work/deb-$1/tree runtimes lowest_glibc
    runtimes=$tools/runtimes/$(cat "$work"/source/{script/deb.sh,deploy/requirements.txt} | sha256sum | cut -c1-12)
    prepare_runtime "$(uname -m)"
    prepare_runtime "$1"
    mkdir -p "$tree"
    cp -rL "$work"/source/{deploy,deploy/debian} "$tree"
    cp -r "$runtimes/$1" "$tree/runtime"

    local packages=$tree/runtime/$stdlib/site-packages
    install_wheels "$1" "$packages" --no-index --find-links "$work/dist" weave-py
    compile_modules "$tree/runtime" "$stdlib/site-packages/weave_py"
    mv "$packages/bin" "$tree/programs"
    sed -i "1c#!$prefix/bin/python3" "$tree"/programs/*
    # These lists of files depend on the build directory, and dpkg has its own.
    rm "$packages"/*.dist-info/RECORD

    lowest_glibc=$(find_lowest_glibc "$tree/runtime")
    dpkg --compare-versions "$lowest_glibc" le-nl $glibc_limit \
        || die "the package for $1 needs glibc '$lowest_glibc', above $glibc_limit: choose an older build of what was updated"
    sed -i "s/@GLIBC@/$lowest_glibc/" "$tree/debian/control"
    printf 'weave-py (%s) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n -- %s  %s\n' "$version" \
        "$(sed -n 's/^Maintainer: //p' "$tree/debian/control")" "$(date -uRd "@$SOURCE_DATE_EPOCH")" >"$tree/debian/changelog"
    cp "$work/source/CHANGELOG.md" "$tree"
    # The check of build dependencies would demand a compiler.
    quietly env --chdir="$tree" dpkg-buildpackage --build=binary --no-sign --no-pre-clean --no-check-builddeps \
        --host-arch "${debian_architectures[$1]}"
    mv "$tree"/../*.deb "$work/dist"
}
