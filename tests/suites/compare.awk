# Compares the results of a suite on etcd (first file) and on Orrery (second file).
#
# Fails if a test has different results or is missing on one side, unless it passes on Orrery, or
# if no test passed on both; with strict=1 also if any test did not pass on both. Tests with the
# same name are numbered in their order.
BEGIN { FS = "\t" }
{
    side = FILENAME == ARGV[1] ? "etcd" : "orrery"
    repeat = ++seen[side, $2]
    name = repeat > 1 ? $2 " #" repeat : $2
    if (!(name in known)) { known[name]; names[++count] = name }
    result[side, name] = $1
}
END {
    for (at = 1; at <= count; at++) {
        name = names[at]
        theirs = ("etcd", name) in result ? result["etcd", name] : "not run"
        ours = ("orrery", name) in result ? result["orrery", name] : "not run"
        if (theirs != ours && ours == "pass") {
            printf "passes only on Orrery: %s: %s on etcd\n", name, theirs
        } else if (theirs != ours) {
            differing++
            printf "DIFFERENT %s: %s on etcd, %s on Orrery\n", name, theirs, ours
        } else {
            same[ours]++
            if (ours == "fail") printf "fails on both: %s\n", name
        }
    }
    printf "%s: %d passed, %d skipped and %d failed on both; %d different\n",
        suite, same["pass"], same["skip"], same["fail"], differing
    if (!same["pass"]) print suite ": no test passed"
    exit differing || !same["pass"] || (strict && same["pass"] != count)
}
