#!/bin/sh
# Prepares a test's private mount namespace. It runs in the site's directory `work`.
set -e
umask 022
mount --make-rslave /
cover -t tmpfs -o mode=755 mete-test /run
mkdir /run/bin /run/userdb
touch /run/bin/mete
chmod 755 .. .
chmod 1777 ../tmp

# The users u1 and u2 and the group lab are records of nss-systemd, and not in /etc.
printf 'passwd: files systemd\ngroup: files systemd\nhosts: files\n' > /run/nsswitch.conf
mount --bind /run/nsswitch.conf /etc/nsswitch.conf
group() {
    printf '{"groupName":"%s","gid":%s}' "$1" "$2" > "/run/userdb/$1.group"
    ln -s "$1.group" "/run/userdb/$2.group"
}
user() {
    group "$1" "$2"
    printf '{"userName":"%s","uid":%s,"gid":%s,"homeDirectory":"%s","shell":"/bin/sh"}' \
        "$1" "$2" "$2" "$PWD/$1" > "/run/userdb/$1.user"
    ln -s "$1.user" "/run/userdb/$2.user"
    install -d -m 700 -o "$2" -g "$2" "$1"
}
user u1 42001
user u2 42002
group lab 42000
echo '{}' > /run/userdb/u1:lab.membership
mkdir -m 700 root

# `element NAME [COMMAND]` records its start, waits for the file NAME.go and runs the command.
install -m 666 /dev/null ran
cat > /run/bin/element <<END
#!/bin/sh
echo "\$1 \${OMPI_COMM_WORLD_RANK:-\${METE_INDEX:-0}} \$(id -un)" >> "$PWD/ran"
until [ -e "$PWD/\$1.go" ]; do sleep 0.1; done
shift
exec "\$@"
END
chmod 755 /run/bin/element
