#!/bin/bash
# `go test`, which also prints a SKIPPED line for each skipped test. Takes the same arguments.
set -euo pipefail

[[ " $* " == *' -v '* ]] && is_verbose=true || is_verbose=false
# A test's output is held until it ends. What remains at the end of a package is from a panic or timeout.
go test -json "$@" | jq --null-input --raw-input --join-output --unbuffered --argjson verbose "$is_verbose" '
    foreach (inputs | . as $line | try fromjson catch {Output: "\($line)\n"}) as $event ({};
        ["held", $event.Package // "", $event.Test // ""] as $path | (getpath($path) // []) as $held | .print = [] |
        if $event.Output then
            if $verbose or $event.Test == null then .print = [$event.Output] else . end |
            if $event.Test and ($event.Output | startswith("=== ") | not) then setpath($path; $held + [$event.Output]) else . end
        elif $event.Test and $event.Action == "skip" then
            .print = ["SKIPPED \($event.Test): \($held[-2] // "\n" | sub("^ *[^ ]+[.]go:[0-9]+: "; ""))"] | delpaths([$path])
        elif $event.Action == "fail" and ($verbose | not) then
            .print = (if $event.Test then $held else [getpath($path[:2]) // {} | .[][]] end) | delpaths([$path])
        elif $event.Action == "pass" then .print = [$held[] | match("SKIPPED.*\n").string] | delpaths([$path])
        else . end;
        .print[])'
