#!/bin/bash
python3 -c 'import urllib.request; urllib.request.urlretrieve("http://server:8000/answer", "/app/answer.txt")'
