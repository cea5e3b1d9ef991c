#!/bin/bash

assert_both_keys() {
    has_value greeting hello
    has_value foo bar
}
