#!/bin/sh
# Creates the CA if there is none, and issues each certificate that is missing, outdated or due for renewal.
#
# The Secrets do not belong to the Helm release, so they outlive it. The script can be interrupted and repeated at any
# point, because each Secret is written in one request.
set -eu
: "${POD_NAMESPACE:?}" "${VALID_DAYS:?}" "${VOLUME_PREFIX:?}"

account=/var/run/secrets/kubernetes.io/serviceaccount
case $KUBERNETES_SERVICE_HOST in
  *:*) api="[$KUBERNETES_SERVICE_HOST]" ;;
  *) api=$KUBERNETES_SERVICE_HOST ;;
esac
secrets=https://$api:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$POD_NAMESPACE/secrets
cd /tmp
rm -rf ca issued
echo "Authorization: Bearer $(cat $account/token)" >header

# request SECRET[?QUERY] [CURL_OPTION...]: writes the reply to reply.json. Returns 1 if the Secret does not exist, and
# exits after any other failure, so that an outage of the API server is never taken for a missing CA.
request() {
  secret=$1
  shift
  status=$(curl --silent --show-error --max-time 30 --cacert $account/ca.crt --header @header \
    --output reply.json --write-out '%{http_code}' "$@" "$secrets/$secret") || exit 1
  case $status in
    2??) return 0 ;;
    404) return 1 ;;
  esac
  echo "error: cannot access the Secret ${secret%%\?*}: $(jq -r .message reply.json)" >&2
  exit 1
}

# store SECRET FIELDS_AS_JSON FILE...
store() {
  name=$1 fields=$2
  shift 2
  for file; do jq -Rs --arg key "${file##*/}" '{($key): @base64}' "$file"; done |
    jq -s --arg name "$name" --argjson fields "$fields" '{apiVersion: "v1", kind: "Secret", data: add,
      metadata: {name: $name, labels: {"app.kubernetes.io/name": "tidewater"}}} * $fields' >secret.json
  request "$name?fieldManager=tidewater&force=true" --request PATCH \
    --header 'Content-Type: application/apply-patch+yaml' --data-binary @secret.json
}

# issue SECRET NAME OPTION...
issue() {
  name=$1
  shift
  now=$(date +%s)
  inputs=$(echo "$VALID_DAYS $*" | cat - ca/ca-cert.pem | sha256sum)
  inputs=${inputs%% *}
  if request "$name" && jq -e --arg inputs "$inputs" --argjson now "$now" '.metadata.annotations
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

if request tidewater-ca; then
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
