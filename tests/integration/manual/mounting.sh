needs fusermount3 flock tar
start_cluster
mkdir src
touch src/main.c src/util.c
tar -cf sources.tar src
head -c 2M /dev/urandom >video.mp4
