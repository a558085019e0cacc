FROM debian:13-slim
RUN apt-get update && apt-get install -y --no-install-recommends keepalived curl iproute2 iputils-arping
COPY start.sh check.sh /
RUN chmod 755 /check.sh
CMD ["sh", "/start.sh"]
