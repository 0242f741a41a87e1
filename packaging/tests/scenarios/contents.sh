# The files in the packages. This scenario needs no VM.

staged=$repository/target/package

lint_man_pages() {
  local page
  for page in "$staged"/man/*.gz; do gzip -dc "$page" | mandoc -T lint -W error; done
}

has_licence() {
  dpkg-deb --fsys-tarfile "$deb" | tar -xO ./usr/share/doc/quicraft/copyright |
    grep -A99 '^Files:$' | grep "^ $1-"
}

check "lintian finds nothing" silent lintian --allow-root --fail-on warning "$deb"
check "the crates' licences are included" has_licence tokio
check "manual pages are valid" silent lint_man_pages
check "completions for bash" silent bash -n "$staged/bash/quicraft"
check "completions for zsh" silent zsh -n "$staged/zsh/_quicraft"
check "completions for fish" silent fish --no-execute "$staged/fish/quicraft.fish"
