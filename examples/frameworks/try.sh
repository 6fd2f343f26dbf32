# Calls the service as the customer $1, from a page on another origin.
call() { curl -sN -H "X-Customer: $customer" -H 'Origin: http://localhost:3000' "$@"; }
status() { call -o /dev/null -w '%{http_code} %header{access-control-allow-origin}\n' "$@"; }
customer=$1 url=http://127.0.0.1:8080

echo preflight "$(status -X OPTIONS -H 'Access-Control-Request-Method: GET' $url/report)"
for i in 1 2 3 4; do echo report $i "$(status $url/report)"; done
call $url/export | { read -r row; echo "export $row, second export $(status $url/export)"; }
for i in $(seq 20); do
    sleep 1
    call $url/export | head -n 1 | grep -q row && echo the disconnect has freed the permit && break
done
