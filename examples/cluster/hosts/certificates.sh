set -eu
umask 077
servers=IP:10.0.0.1,IP:10.0.0.2,IP:10.0.0.3
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650"
signed="-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE"
[ -e ca.key ] || $new -subj /CN=highway-cluster -addext keyUsage=keyCertSign -keyout ca.key -out ca.pem
$new $signed -subj /CN=nats -addext subjectAltName=$servers -keyout nats.key -out nats.pem
$new $signed -subj /CN=highway -addext extendedKeyUsage=clientAuth -keyout node.key -out node.pem
