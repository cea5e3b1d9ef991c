# Converts a how-to page into a shell script with the same line numbers. See run.sh.
#
#   -v section=HEADING   only the blocks under this heading, without test hooks
#   -v variant=NAME      example or production
#   -v bootstrap=FLAG    members or initial-cluster
#   -v count=1           prints the numbers of included and excluded blocks instead
#
# Fails on any code block that could contain commands but would be neither run nor marked.

function fail(message) {
    printf "%s:%d: %s\n", FILENAME, FNR, message >"/dev/stderr"
    failed = 1
}

function open_block(language) {
    in_block = 1
    indent = match($0, /[`~]/)
    runnable = language == "sh" && !marked
    if (runnable) included++
    else if (language == "sh") excluded++
    else if (language !~ /^(text|json|yaml|ini|promql)$/)
        fail("a code block must be sh, text, json, yaml, ini or promql")
    marked = 0
}

{
    command = ""
    if (in_block) {
        if ($0 ~ /^ *(```|~~~)$/) in_block = 0
        else if (runnable) command = substr($0, indent)
        else if ($1 == "$") fail("commands belong in an sh block")
    } else if ($0 ~ /^[ >]*(```|~~~)/) open_block(substr($1, 4))
    else if (marked) {
        fail("a `not run` comment must directly precede its block")
        marked = 0
    } else if ($0 ~ /^ *<!-- not run: .+ -->$/) marked = 1
    else if ($0 ~ /^ *<!-- only: (members|initial-cluster) -->$/) marked = $3 != bootstrap
    else if ($0 ~ /^ *<!-- test: [a-z0-9_]+ -->$/) command = section == "" ? $3 : ""
    else if ($0 ~ /<!--/) fail("unknown comment")
    else if ($0 ~ /^(    |\t)/ && previous == "") fail("indented code block: use a fenced block")
    else if ($0 ~ /^#+ /) heading = substr($0, length($1) + 2)
    if (variant == "production") gsub("http://", "https://", command)
    previous = $0
    if (heading == section) found = 1
    if (!count) print (section == "" || heading == section) ? command : ""
}

END {
    if (in_block) fail("unterminated code block")
    if (section != "" && !found) fail("no section named " section)
    if (count) print included + 0, excluded + 0
    exit failed
}
