#!/bin/sh
# Prints the status of each view of the web page, and which of some stored objects it names.

rm -f url.fifo
mkfifo url.fifo
mete ui >url.fifo 2>/dev/null &
trap 'kill $!' EXIT
read -r link <url.fifo
curl -fsS --noproxy '*' -c cookies "$link"

view() {
    path=$1
    shift
    while
        status=$(curl -sS --noproxy '*' -b cookies -o page -w '%{http_code}' "${link%%\?*}$path")
        grep -q 'Loading: waiting' page
    do :; done
    echo "/$path $status"
    for text; do
        if grep -qF "$text" page; then echo "/$path has $text"; else echo "/$path lacks $text"; fi
    done
}

view ''
view system web
view quota vision name=service
view 'quota?search=research&resource=mem' vision name=service
view nodes name=n1 name=n2
view 'nodes?search=rack%3Dr2&resource=gpu' name=n1 name=n2
view 'nodes?room=cpu%3D10000' name=n1
view 'node?name=n2' GPU-1
view 'jobs?search=held-4&mine=1&page=1' name=held-4 name=reuse
view 'jobs?state=failed' name=failed-2 name=held-4
view 'job?name=held-4' GREETING
view 'why?kind=job&name=held-4' HELD
view 'jobs?sort=-user&below=3' name=ok-1 name=held-4
view 'job?name=array-3&index=2&attempt=1' array-3
view gpus GPU-1
view 'timeline?range=7d'
view 'usage?period=30d' vision
view 'framework?name=web' web-1
view 'task?name=web/web-1-1' sleep
view 'pod?name=default/absent'
