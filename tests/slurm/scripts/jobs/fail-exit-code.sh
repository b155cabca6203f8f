#!/bin/bash
set -e
./app
grep -q absent samples.txt
echo not reached
