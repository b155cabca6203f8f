#!/bin/bash
srun false || echo "step failed with $?"
srun ./app fallback
