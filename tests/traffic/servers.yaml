# The servers in the tables of docs/guides/graceful-shutdown.md, by the name in their first column.
#
# Each has the settings that its table recommends, one per line. To get the defaults, `servers.py` removes the lines that
# contain a setting from the table. A request for /held waits for a response from @GATE@; /ok returns at once.
# `always_fails` means that the failures behind the router do not depend on a race.

Node.js: &node
  conda: [nodejs, "26", node]
  version: node --version
  command: exec tini -s -- node server.js
  files:
    server.js: |
      const server = require("node:http").createServer(async (request, response) => {
        if (request.url === "/held") await fetch("http://@GATE@/held");
        request.resume().on("end", () => response.end("ok"));
      });
      server.prependListener("request", (_, response) => response.setHeader("Connection", "close"));
      process.on("SIGTERM", () => server.close());
      server.listen(@PORT@, "@HOST@");

Node.js as PID 1:
  <<: *node
  command: exec node server.js

nginx: &nginx
  http2: true
  conda: [nginx, 1.31.1]
  version: nginx -v
  command: exec nginx -e stderr -c "$PWD/nginx.conf"
  files:
    nginx.conf: |
      daemon off;
      user root;
      pid @HOME@/nginx.pid;
      events {}
      http {
        access_log off;
        keepalive_timeout 0;
        server {
          listen @HOST@:@PORT@;
          http2 on;
          location /held { proxy_pass http://@GATE@; }
          location / { return 200 ok; }
        }
      }

Apache httpd:
  debian: &debian [apache2-bin, php8.4-fpm, puma, libtomcat11-java]
  version: apache2 -v
  command: exec apache2 -d "$PWD" -f httpd.conf -D FOREGROUND
  files:
    httpd.conf: |
      LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
      LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
      LoadModule proxy_module /usr/lib/apache2/modules/mod_proxy.so
      LoadModule proxy_http_module /usr/lib/apache2/modules/mod_proxy_http.so
      ServerName localhost
      User nobody
      Group nogroup
      PidFile httpd.pid
      ErrorLog httpd.log
      Listen @HOST@:@PORT@
      KeepAlive Off
      ProxyPass / http://@GATE@/

Caddy:
  http2: true
  conda: [caddy, 2.11.2]
  version: caddy version
  command: exec caddy run
  files:
    Caddyfile: |
      {
        admin off
        servers {
          protocols h1 h2c
        }
      }
      http://:@PORT@ {
        bind @HOST@
        header Connection close
        reverse_proxy /held http://@GATE@
        respond /ok ok
      }

gunicorn, sync:
  pypi: gunicorn==27.0.1
  version: gunicorn --version
  command: exec gunicorn --bind @HOST@:@PORT@ app:wsgi
  files: &python
    app.py: |
      import asyncio
      from urllib.request import urlopen

      def wsgi(environ, start_response):
          environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
          if environ["PATH_INFO"] == "/held":
              urlopen("http://@GATE@/held").close()
          start_response("200 OK", [("Content-Length", "2")])
          return [b"ok"]

      async def asgi(scope, receive, send):
          if scope["type"] != "http":
              return
          while (await receive()).get("more_body"):
              pass
          if scope["path"] == "/held":
              await asyncio.to_thread(urlopen, "http://@GATE@/held")
          await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
          await send({"type": "http.response.body", "body": b"ok"})
    hypercorn.toml: |
      keep_alive_max_requests = 1

gunicorn, gthread:
  pypi: gunicorn==27.0.1
  version: gunicorn --version
  command: |
    exec gunicorn --bind @HOST@:@PORT@ --threads 4 \
      --keep-alive 0 \
      app:wsgi
  files: *python

Uvicorn: &uvicorn
  pypi: uvicorn==0.58.0
  version: uvicorn --version
  command: |
    exec uvicorn --host @HOST@ --port @PORT@ --no-access-log \
      --header Connection:close \
      app:asgi
  files: *python

Hypercorn: &hypercorn
  http2: true
  pypi: hypercorn==0.18.0
  version: python -c 'from importlib.metadata import version; print(version("hypercorn"))'
  command: |
    exec hypercorn --bind @HOST@:@PORT@ --config hypercorn.toml \
      --graceful-timeout 10 \
      app:asgi
  files: *python

uWSGI:
  always_fails: true
  debian: [uwsgi-plugin-python3]
  version: uwsgi-core --version
  command: |
    exec uwsgi-core --plugin /usr/lib/uwsgi/plugins/python313_plugin.so \
      --master --processes 2 --http-socket @HOST@:@PORT@ --disable-logging \
      --hook-master-start "unix_signal:15 gracefully_kill_them_all" \
      --add-header "Connection: close" \
      --module app:wsgi
  files: *python

Puma:
  debian: *debian
  version: puma --version
  command: exec puma --environment production --config puma.rb --bind tcp://@HOST@:@PORT@
  files:
    puma.rb: |
      enable_keep_alives false
    config.ru: |
      require "net/http"
      run(lambda do |env|
        Net::HTTP.get(URI("http://@GATE@/held")) if env["PATH_INFO"] == "/held"
        [200, {}, ["ok"]]
      end)

PHP-FPM:
  debian: *debian
  conda: [caddy, 2.11.2]
  version: php-fpm8.4 -n --version
  command: exec php-fpm8.4 -n --nodaemonize --allow-to-run-as-root --prefix "$PWD" --fpm-config fpm.conf
  proxy: exec caddy run
  files:
    Caddyfile: |
      {
        admin off
      }
      http://:@PORT@ {
        bind @HOST@
        root @HOME@
        php_fastcgi unix/fpm.sock
      }
    fpm.conf: |
      [global]
      error_log = fpm.log
      process_control_timeout = 10s
      [www]
      listen = fpm.sock
      pm = static
      pm.max_children = 2
    index.php: |
      <?php
      if ($_SERVER["REQUEST_URI"] === "/held") file_get_contents("http://@GATE@/held");
      echo "ok";

Go net/http:
  http2: true
  conda: [go-nocgo, 1.26.3, go]
  version: go version
  build: CGO_ENABLED=0 go build -o server main.go
  command: exec ./server
  files:
    main.go: |
      package main

      import (
        "context"
        "io"
        "net/http"
        "os"
        "os/signal"
        "syscall"
      )

      var _, _, _ = context.Background, signal.Notify, syscall.SIGTERM

      func main() {
        http.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
          io.Copy(io.Discard, r.Body)
          if r.URL.Path == "/held" {
            http.Get("http://@GATE@/held")
          }
          io.WriteString(w, "ok")
        })
        server := &http.Server{Addr: "@HOST@:@PORT@", Protocols: new(http.Protocols)}
        server.Protocols.SetHTTP1(true)
        server.Protocols.SetUnencryptedHTTP2(true)
        server.SetKeepAlivesEnabled(false)
        stop := make(chan os.Signal, 1)
        signal.Notify(stop, syscall.SIGTERM)
        go server.ListenAndServe()
        <-stop
        server.Shutdown(context.Background())
      }

Tomcat:
  debian: *debian
  version: java -cp "$JARS" org.apache.catalina.util.ServerInfo
  command: exec java -XX:TieredStopAtLevel=1 -cp "$JARS" org.apache.catalina.startup.Bootstrap start
  build: javac -cp "$JARS" -d webapps/ROOT/WEB-INF/classes App.java
  files:
    conf/server.xml: |
      <Server port="-1"><Service name="Catalina">
        <Connector address="@HOST@" port="@PORT@"
          maxKeepAliveRequests="1"
        />
        <Engine name="Catalina" defaultHost="localhost"><Host name="localhost" autoDeploy="false"/></Engine>
      </Service></Server>
    conf/context.xml: |
      <Context
        unloadDelay="10000"
      ><JarScanner scanClassPath="false"/></Context>
    App.java: |
      import jakarta.servlet.http.*;

      @jakarta.servlet.annotation.WebServlet("/")
      public class App extends HttpServlet {
        protected void service(HttpServletRequest request, HttpServletResponse response) throws java.io.IOException {
          if (request.getRequestURI().equals("/held")) java.net.URI.create("http://@GATE@/held").toURL().openStream().close();
          response.getWriter().print("ok");
        }
      }

Hypercorn over h2c:
  <<: *hypercorn
  always_fails: true
  files:
    <<: *python
    hypercorn.toml: |
      keep_alive_max_requests = 2147483647

nginx over h2c:
  <<: *nginx
  files:
    nginx.conf: |
      daemon off;
      user root;
      pid @HOME@/nginx.pid;
      events {}
      http {
        access_log off;
        keepalive_requests 2147483647;
        server {
          listen @HOST@:@PORT@;
          http2 on;
          location /held { proxy_pass http://@GATE@; }
          location / { return 200 ok; }
        }
      }

Uvicorn with a limit of 300 requests:
  <<: *uvicorn
  command: |
    exec uvicorn --host @HOST@ --port @PORT@ --no-access-log --workers 3 \
      --limit-max-requests 300 \
      app:asgi
