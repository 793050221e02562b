# A page that counts its visits in Redis. See docs/applications/run-compose-file.md.
services:
  web:
    image: busybox:1.35
    init: true
    command: httpd -f -h /www
    ports:
      - "${PORT:-30080}:80"
    environment:
      GREETING: ${GREETING:-Hello}
    volumes:
      - ./www:/www:ro
    networks: [front, back]
    depends_on:
      redis:
        condition: service_healthy
    healthcheck:
      test: wget -q --spider http://localhost/index.html
    deploy:
      replicas: 2
      update_config:
        order: start-first
        failure_action: rollback

  redis:
    image: redis:7.0.15-bookworm
    command: redis-server --dir /data --appendonly yes --protected-mode no
    volumes:
      - visits:/data
    networks: [back]
    healthcheck:
      test: [CMD, redis-cli, ping]

networks:
  front:
  back:
    internal: true

volumes:
  visits:
    x-podium:
      size: 256m
