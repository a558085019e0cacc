FROM debian:13-slim
RUN apt-get update && apt-get install -y --no-install-recommends knot curl iproute2
COPY start.sh /
CMD ["sh", "/start.sh"]
