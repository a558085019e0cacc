# A static web page on port 8080 of every node. Edit its content below.
name: hello

services:
  web:
    image: nginx:alpine
    ports:
      - "8080:80"
    configs:
      - source: page
        target: /usr/share/nginx/html/index.html
    deploy:
      replicas: 2

configs:
  page:
    content: |
      <!doctype html>
      <title>Hello</title>
      <h1>It works!</h1>
