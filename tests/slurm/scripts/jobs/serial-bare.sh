#!/bin/bash
echo "running on $(hostname) in $PWD"
./app
