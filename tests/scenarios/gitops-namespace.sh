#!/usr/bin/env bash
# A GitOps source with a namespace has an operator's rights, and reads nothing outside its repository.
# shellcheck source=tests/scenarios/cluster.sh
. "$(dirname "$0")/cluster.sh"

# push FILE LINE...: makes this the only file of the branch.
push() {
    rm -f repo/*
    printf '%s\n' "${@:2}" >"repo/$1"
    git -C repo add --all
    git -C repo -c user.name=test -c user.email=test@example.com commit --quiet --message "$1"
}

refused() {
    push "${@:2}"
    refuses "$1" blixard gitops sync shop
}

start_cluster 1
git init --quiet repo
echo private >private
blixard namespace create shop
push app.nix '{ volume = [ { name = "data"; } ]; }'
blixard --namespace shop gitops add shop "$WORK/repo"
blixard --namespace shop volume list | grep data

push app.toml '[[image]]' 'name = "built"' 'source = "builtin:base"'
blixard gitops sync shop
blixard --namespace shop image list | grep built

vm=('[[vm]]' 'name = "a"' 'disks = [{ name = "data" }]')
refused 'only an admin' app.toml "${vm[@]}" 'kernel = "app.toml"'
refused 'outside its repository' app.toml "${vm[@]}" "user_data = '$WORK/private'"
refused 'outside its repository' app.toml '[[image]]' 'name = "a"' 'source = "../../../private"'
refused 'outside its repository' app.toml '[[function]]' 'name = "a"' 'source = ".."'
refused 'image URL' app.toml '[[image]]' 'name = "a"' 'source = "http://127.0.0.1:1/disk"'
refused 'a flake' app.toml '[[vm]]' 'name = "a"' 'flake = ".#a"'
refused 'restricted mode' app.nix "{ volume = [ { name = builtins.readFile $WORK/private; } ]; }"
