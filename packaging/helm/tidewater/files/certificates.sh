#!/bin/sh
# Creates the CA if there is none, and issues each certificate that is missing, outdated or due for renewal.
#
# The Secrets do not belong to the Helm release, so they outlive it. The script can be interrupted and repeated at any
# point, because each Secret is written in one request.
set -eu
: "${POD_NAMESPACE:?}" "${VALID_DAYS:?}" "${VOLUME_PREFIX:?}"

# shellcheck source=packaging/helm/tidewater/files/api.sh
. "${0%/*}/api.sh"
secrets=api/v1/namespaces/$POD_NAMESPACE/secrets
rm -rf ca issued

# store SECRET FIELDS_AS_JSON FILE...
store() {
  name=$1 fields=$2
  shift 2
  for file; do jq -Rs --arg key "${file##*/}" '{($key): @base64}' "$file"; done |
    jq -s --arg name "$name" --argjson fields "$fields" '{apiVersion: "v1", kind: "Secret", data: add,
      metadata: {name: $name, labels: {"app.kubernetes.io/name": "tidewater"}}} * $fields' >secret.json
  request "$secrets/$name?fieldManager=tidewater&force=true" --request PATCH \
    --header 'Content-Type: application/apply-patch+yaml' --data-binary @secret.json
}

# issue SECRET NAME OPTION...
issue() {
  name=$1
  shift
  now=$(date +%s)
  inputs=$(echo "$VALID_DAYS $*" | cat - ca/ca-cert.pem | sha256sum)
  inputs=${inputs%% *}
  if request "$secrets/$name" && jq -e --arg inputs "$inputs" --argjson now "$now" '.metadata.annotations
    | .["csi.tidewater.dev/inputs"] == $inputs
      and ((.["csi.tidewater.dev/renew-after"] | fromdate?) // 0) > $now' reply.json >/dev/null; then
    echo "$name is current"
    return
  fi
  tidewater cert issue "$@" --ca ca --valid-for "${VALID_DAYS}d" --out "issued/$name"
  store "$name" "$(jq -n --arg inputs "$inputs" --argjson due $((now + VALID_DAYS * 86400 / 2)) '{metadata:
    {annotations: {"csi.tidewater.dev/inputs": $inputs, "csi.tidewater.dev/renew-after": $due | todate}}}')" \
    "issued/$name"/*-cert.pem "issued/$name"/*-key.pem
  echo "$name was issued"
}

if request "$secrets/tidewater-ca"; then
  mkdir ca
  for file in ca-cert.pem ca-key.pem; do
    jq -j --arg key $file '.data[$key] // error("the Secret tidewater-ca lacks \($key)") | @base64d' \
      reply.json >ca/$file
  done
else
  tidewater cert init --ca ca
  # The API server refuses to overwrite an immutable Secret, so only one of two concurrent jobs creates the CA.
  store tidewater-ca '{"immutable": true}' ca/ca-cert.pem ca/ca-key.pem
fi
issue tidewater-server-tls kubernetes-server --role server
issue tidewater-controller-tls kubernetes-controller --role admin
issue tidewater-node-tls kubernetes-node --role program --volume "$VOLUME_PREFIX*" --program 'k8s/*'
