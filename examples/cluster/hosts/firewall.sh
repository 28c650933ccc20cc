set -eu
nodes=10.0.0.11,10.0.0.12,10.0.0.13,10.0.0.14
monitor="INPUT -p tcp --dport 8222 -j nats-monitor"
iptables -N nats-monitor 2>/dev/null || iptables -F nats-monitor
iptables -A nats-monitor -i lo -j ACCEPT
iptables -A nats-monitor -s $nodes -j ACCEPT
iptables -A nats-monitor -j DROP
iptables -C $monitor 2>/dev/null || iptables -I $monitor
