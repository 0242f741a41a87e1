# Assertions for the scenarios.

# check TEXT COMMAND...: runs the command. `set -e` applies within it, and ends the scenario.
check() {
  current_check=$1
  "${@:2}" >"$logs/output" 2>&1
  current_check=
  printf 'ok  %4d s  %s: %s\n' "$SECONDS" "$scenario" "$1"
}

# prints TEXT COMMAND...: the command must succeed, and print exactly the text.
prints() {
  local output
  output=$("${@:2}") && [ "$output" = "$1" ] && return
  echo "expected '$1', but got '$output'"
  return 1
}

with_stderr() { "$@" 2>&1; }

# silent COMMAND...: the command must succeed without any output.
silent() { prints "" with_stderr "$@"; }

# fails_with TEXT COMMAND...: the command must fail, and its output must contain the text.
fails_with() {
  local output
  ! output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]] && return
  echo "expected a failure with '$1', but got '$output'"
  return 1
}

# eventually COMMAND...: repeats the command until it succeeds. `set -e` does not apply within it.
eventually() {
  local deadline=$((SECONDS + TIMEOUT_S))
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 3
  done
}

# Prints the manual's code that contains the argument, which must be a literal in single quotes.
manual() { "$tests/manual" "$1"; }
