#!/usr/bin/env bash
# After a single HTTP/1.0 response, Ruby's Net::HTTP and a Go server lose the body of every streamed upload.
#
# Versions: Ruby 4.0.6 and Go 1.26.3 (conda-forge).
#
# Net::HTTP sends each request with the version of the previous response, even on a new connection, and Go responds with
# the version of the request. Neither returns to HTTP/1.1. HTTP/1.0 has no chunked encoding, but Ruby still uses it, so
# Go's handler sees an empty body and no error. A proxy must therefore not end keep-alive by downgrading a response.
#
# This script requires micromamba, and installs Ruby and Go in a temporary directory. It uploads five bytes once before
# and three times after an HTTP/1.0 response. It fails unless the output is:
#
#   before: 200 HTTP/1.1, 5 bytes
#   after: 200 HTTP/1.0, 0 bytes
#   after: 200 HTTP/1.0, 0 bytes
#   after: 200 HTTP/1.0, 0 bytes
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
micromamba create --yes --quiet --prefix "$directory/tools" --channel conda-forge ruby=4.0.6 go-nocgo=1.26.3 >/dev/null

cat >server.go <<'GO'
package main

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"time"
)

func main() {
	http.HandleFunc("/old", func(w http.ResponseWriter, _ *http.Request) {
		connection, _, _ := w.(http.Hijacker).Hijack()
		io.WriteString(connection, "HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
		connection.Close()
	})
	http.HandleFunc("/upload", func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if err != nil {
			w.WriteHeader(http.StatusBadRequest)
		}
		time.Sleep(100 * time.Millisecond) // Stands in for storing the upload.
		fmt.Fprintf(w, "%s, %d bytes", r.Proto, len(body))
	})
	fmt.Println(httptest.NewServer(nil).URL)
	io.ReadAll(os.Stdin)
}
GO
cat >try.rb <<'RUBY'
require "net/http"
require "stringio"

def upload(http)
  request = Net::HTTP::Post.new("/upload", "Transfer-Encoding" => "chunked", "Content-Type" => "text/plain")
  request.body_stream = StringIO.new("hello")
  response = http.request(request)
  "#{response.code} #{response.body}"
end

IO.popen("./server", "r+") do |server|
  url = URI(server.gets.chomp)
  Net::HTTP.start(url.host, url.port) do |http|
    puts "before: #{upload(http)}"
    http.get("/old")
    3.times { puts "after: #{upload(http)}" }
  end
end
RUBY
CGO_ENABLED=0 tools/bin/go build -o server server.go
seen=$(tools/bin/ruby try.rb)
echo "$seen"
if [[ $seen != "$expected" ]]; then
    echo "The behavior has changed. Expected:"$'\n'"$expected" >&2
    exit 1
fi
