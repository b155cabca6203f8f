process square {
    cpus 2
    memory '200 MB'
    time '10m'
    input: val n
    output: stdout
    script: "echo \$(($n ** 2))"
}

process cancelled {
    script: "touch $launchDir/started; sleep 1000"
}

// When this fails, Nextflow cancels the jobs that still run.
process fails {
    input: val squares
    script: "echo $squares > $launchDir/result; until [ -e $launchDir/started ]; do sleep 0.2; done; exit 3"
}

workflow {
    cancelled()
    Channel.of(2, 3) | square | map { it.trim() as int } | sum | fails
}
