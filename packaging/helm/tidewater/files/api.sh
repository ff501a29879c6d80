# shellcheck shell=sh
# Requests to the Kubernetes API with the pod's service account. Changes to the temporary directory, which holds their files.

account=/var/run/secrets/kubernetes.io/serviceaccount
case $KUBERNETES_SERVICE_HOST in
  *:*) api="https://[$KUBERNETES_SERVICE_HOST]:$KUBERNETES_SERVICE_PORT" ;;
  *) api=https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT ;;
esac
cd "${TMPDIR:-/tmp}" || exit

# request PATH [CURL_OPTION...]: writes the reply to reply.json. Returns 1 if the object does not exist, and exits after
# any other failure, so that an outage is never taken for a missing object.
request() {
  path=$1
  shift
  echo "Authorization: Bearer $(cat $account/token)" >header
  status=$(curl --silent --show-error --max-time 30 --cacert $account/ca.crt --header @header \
    --output reply.json --write-out '%{http_code}' "$@" "$api/$path") || exit 1
  case $status in
    2??) return 0 ;;
    404) return 1 ;;
  esac
  echo "error: cannot access $path: $(jq -r .message reply.json)" >&2
  exit 1
}
